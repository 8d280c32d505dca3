//! The [`TxPool`] implementation for sqlx. It is a macro, because each sqlx version has its own types.

use std::collections::HashMap;

use async_trait::async_trait;
use einmal::Tls;
use futures_util::future::{BoxFuture, FutureExt};
use futures_util::stream::{BoxStream, StreamExt, TryStreamExt};
use percent_encoding::percent_decode_str;

use super::errors::POOL_REMEDY;
use super::{ClientError, TxPool};
use crate::config::{PostgresConfig, PostgresConfigBuilder};
use crate::pool_password::PoolPassword;

fn decode(password: &str) -> String {
    percent_decode_str(password).decode_utf8_lossy().into_owned()
}

/// Builds a store's configuration from a pool's `location`, and the password and query of the URL that sqlx formats.
fn store_config(
    location: &[(&str, Option<&str>)],
    password: Option<&str>,
    query: &HashMap<String, String>,
) -> PostgresConfigBuilder {
    let password = password.map(decode);
    let value = |name: &str| query.get(name).map(String::as_str);
    // sqlx formats a certificate either as `file: <path>` or as its PEM text.
    let file = |name: &'static str| (name, value(name).and_then(|value| value.strip_prefix("file: ")));
    let inline = |name: &str| value(name).filter(|value| !value.starts_with("file: "));
    let mut tls = inline("sslrootcert").into_iter().fold(Tls::default(), Tls::trust_only);
    if let (Some(certificate), Some(key)) = (inline("sslcert"), inline("sslkey")) {
        tls = tls.identity(certificate, key);
    }
    let login = [
        ("password", password.as_deref()),
        ("sslmode", value("sslmode")),
        file("sslrootcert"),
        file("sslcert"),
        file("sslkey"),
    ];
    let parameters = location.iter().chain(&login).filter_map(|(name, value)| {
        Some(format!("{name}='{}' ", (*value)?.replace('\\', "\\\\").replace('\'', "\\'")))
    });
    PostgresConfig::builder(parameters.collect::<String>()).tls(tls)
}

macro_rules! pool {
    ($sqlx:ident, $trusted:path $(, $begin_with:ident)?) => {
        #[async_trait]
        impl TxPool for $sqlx::PgPool {
            type Tx = $sqlx::Transaction<'static, $sqlx::Postgres>;
            type Error = $sqlx::Error;

            async fn begin(&self) -> Result<Self::Tx, Self::Error> {
                self.begin().await
            }

            $(async fn begin_with_isolation(&self, isolation: crate::Isolation) -> Result<Self::Tx, Self::Error> {
                self.$begin_with($trusted(format!("BEGIN ISOLATION LEVEL {}", isolation.sql()))).await
            })?

            async fn execute(tx: &mut Self::Tx, sql: &str, params: &[String]) -> Result<u64, Self::Error> {
                let query = params.iter().fold($sqlx::query($trusted(sql)), |query, param| query.bind(param));
                Ok(query.execute(&mut **tx).await?.rows_affected())
            }

            async fn commit(tx: Self::Tx) -> Result<(), Self::Error> {
                tx.commit().await
            }

            fn __private_execute_each<'a>(
                tx: &'a mut Self::Tx,
                sql: &'a str,
            ) -> Option<BoxStream<'a, Result<u64, Self::Error>>> {
                let results = $sqlx::Executor::execute_many(&mut **tx, $trusted(sql));
                Some(results.map_ok(|result| result.rows_affected()).boxed())
            }

            fn __private_can_chain() -> bool {
                true
            }

            fn __private_has_free_connection(&self) -> bool {
                !self.is_closed() && (self.num_idle() > 0 || self.size() < self.options().get_max_connections())
            }

            async fn __private_probe(
                &self,
                marker: (&'static str, &'static str),
                sql: &'static str,
                uses: usize,
            ) -> Result<Vec<String>, Self::Error> {
                let server = (*self.connect_options()).clone().options([marker]);
                let copy = self.options().clone().min_connections(0).max_connections(1).connect_lazy_with(server);
                let mut selected = Vec::new();
                for _ in 0..uses {
                    let row = $sqlx::Executor::fetch_one(&copy, $trusted(sql)).await?;
                    selected.push($sqlx::Row::try_get(&row, 0)?);
                }
                copy.close().await;
                Ok(selected)
            }

            fn __private_close<T>(call: T) {
                crate::silence::drop_without_tasks(call);
            }

            fn __private_is_closable() -> bool {
                true
            }

            fn __private_roll_back(tx: Self::Tx) -> Option<BoxFuture<'static, ()>> {
                Some(tx.rollback().map(drop).boxed())
            }

            fn __private_close_idle(&self) {
                for connection in std::iter::from_fn(|| self.try_acquire()).take(self.num_idle()) {
                    drop(connection.detach());
                }
            }

            async fn clear_statement_cache(tx: &mut Self::Tx) -> Result<(), Self::Error> {
                $sqlx::Connection::clear_cached_statements(&mut **tx).await
            }

            fn max_connections(&self) -> Option<usize> {
                self.options().get_max_connections().try_into().ok()
            }

            fn store_config(&self) -> Option<PostgresConfigBuilder> {
                use $sqlx::postgres::PgConnectOptions;

                // Only the URL reveals the password and the certificates. sqlx panics when it formats some hosts and
                // users, such as an IPv6 address, so they are replaced.
                let to_url = |options: &PgConnectOptions| {
                    $sqlx::ConnectOptions::to_url_lossy(&options.clone().host("localhost").username("user"))
                };
                let has_same_login = |first: &PgConnectOptions, other: &PgConnectOptions| {
                    first.get_username() == other.get_username()
                        && first.get_host() == other.get_host()
                        && first.get_socket() == other.get_socket()
                        && first.get_port() == other.get_port()
                        && first.get_database() == other.get_database()
                };
                let options = self.connect_options();
                let url = to_url(&options);
                let socket = options.get_socket().map(|folder| folder.to_string_lossy());
                let port = options.get_port().to_string();
                let location = [
                    ("host", Some(socket.as_deref().unwrap_or(options.get_host().trim_matches(['[', ']'])))),
                    ("port", Some(&port)),
                    ("user", Some(options.get_username())),
                    ("dbname", options.get_database()),
                    ("options", options.get_options()),
                ];
                let mut config = store_config(&location, url.password(), &url.query_pairs().into_owned().collect());
                let pool = self.clone();
                let current = move || pool.connect_options();
                let password_of = move |options: &PgConnectOptions| to_url(options).password().map(decode);
                config.pool_password = Some(PoolPassword::follow(options.clone(), current, has_same_login, password_of));
                Some(config)
            }

            fn explain(error: &Self::Error) -> ClientError {
                use $sqlx::Error::{Database, Io, PoolClosed, PoolTimedOut, Tls};
                match error {
                    Database(server_error) => ClientError::Server {
                        state: server_error.code().unwrap_or_default().into_owned(),
                        message: server_error.message().to_owned(),
                    },
                    PoolTimedOut => ClientError::Connection(format!("{error}; {POOL_REMEDY}")),
                    Io(_) | Tls(_) | PoolClosed => ClientError::Connection(error.to_string()),
                    _ => ClientError::Other(error.to_string()),
                }
            }
        }
    };
}

// Early releases of sqlx 0.8 have no `begin_with`.
#[cfg(feature = "sqlx-0_8")]
pool!(sqlx, std::convert::identity);
#[cfg(feature = "sqlx-0_9")]
pool!(sqlx_0_9, sqlx_0_9::AssertSqlSafe, begin_with);
