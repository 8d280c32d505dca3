//! A single authenticated connection to a Redis server or Sentinel.

use std::collections::HashMap;
use std::io;
use std::io::ErrorKind::{ConnectionReset, InvalidData, UnexpectedEof};
use std::net::IpAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use einmal::__private::{CertificateAdvice, Dialer, try_each_address};
use einmal::Password;
use redis::aio::MultiplexedConnection;
use redis::{
    AsyncConnectionConfig, Cmd, FromRedisValue, Pipeline, RedisConnectionInfo, RedisResult, Value, cmd,
};
use tokio::task::JoinHandle;

use super::error::{CallError, Cause};
use super::greeting::{Greeting, Recording};
use crate::address::Endpoint;
use crate::config::RedisConfig;

#[derive(Clone, Debug)]
pub(super) struct Connection {
    pub(super) endpoint: Endpoint,
    inner: MultiplexedConnection,
    driver: Arc<Driver>,
    timeout: Duration,
}

/// The connection's I/O task. It is aborted when the last handle is dropped, even if a reply is pending.
#[derive(Debug)]
struct Driver(JoinHandle<()>);

impl Drop for Driver {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// The server's reply to `HELLO`. The fields are empty behind a proxy that does not support the command.
#[derive(Default)]
pub(super) struct Hello {
    pub(super) mode: String,
    pub(super) role: String,
    pub(super) version: String,
    pub(super) is_dragonfly: bool,
    /// The credentials that the server has accepted.
    pub(super) login: RedisConnectionInfo,
}

pub(super) fn replica_error(endpoint: &Endpoint) -> CallError {
    CallError::misconfigured(
        Cause::Replica,
        format!("Redis at {endpoint} is a replica: give the address of its primary, or of its Sentinels"),
    )
}

fn needs_next_address(result: &Result<(Connection, Hello), CallError>) -> bool {
    match result {
        // Otherwise a name would keep leading to a replica after one failed handshake with its primary.
        Ok((_, hello)) => hello.role == "replica" && hello.mode != "cluster",
        Err(failure) => matches!(failure.cause, Cause::Disconnected | Cause::Timeout),
    }
}

impl Connection {
    /// Opens a connection to the store's database on a primary.
    pub(super) async fn to_primary(
        config: &RedisConfig,
        endpoint: &Endpoint,
    ) -> Result<(Self, Hello), CallError> {
        let (connection, hello) = Self::open(config, endpoint).await?;
        if hello.role == "replica" {
            return Err(replica_error(endpoint));
        }
        if config.address.database > 0 {
            let invalid = |failure: CallError| match failure.is_rejection {
                true => CallError::misuse(format!(
                    "{}; it does not have the database given in the address: by default it has databases 0 to 15, and a Cluster has only 0",
                    failure.message()
                )),
                false => failure,
            };
            connection.query::<()>(cmd("SELECT").arg(config.address.database)).await.map_err(invalid)?;
        }
        Ok((connection, hello))
    }

    pub(super) async fn open(config: &RedisConfig, endpoint: &Endpoint) -> Result<(Self, Hello), CallError> {
        let attempt = |dialer: Dialer| Self::open_with(config, endpoint, dialer);
        Box::pin(try_each_address(attempt, needs_next_address)).await
    }

    async fn open_with(
        config: &RedisConfig,
        endpoint: &Endpoint,
        dialer: Dialer,
    ) -> Result<(Self, Hello), CallError> {
        // Once a server at this address has responded, the scheme cannot be the cause of a failure.
        let has_connected = config.connector.has_connected.load(Ordering::Relaxed);
        let hint = match config.address.is_tls {
            _ if has_connected => "",
            true => "; a server without TLS needs `redis://`",
            false => "; a server with TLS needs `rediss://`",
        };
        let greeting = Arc::new(OnceLock::new());
        let connect = async {
            let unreachable = |error: io::Error| {
                let certificates = CertificateAdvice::READ_AT_STARTUP.for_error(&error);
                let certificates = certificates.map(|advice| format!("; {advice}")).unwrap_or_default();
                let advice = match (error.kind(), error.to_string()) {
                    (_, reason) if reason.contains("not valid for name") => {
                        match endpoint.host.parse::<IpAddr>() {
                            Ok(_) => "; set `tls_server_name` to the name in its certificate".to_owned(),
                            Err(_) => String::new(),
                        }
                    }
                    (_, reason) if reason.contains("peer certificate") => {
                        format!("; set a trusted root certificate with `tls`{certificates}")
                    }
                    _ if !certificates.is_empty() => certificates,
                    (InvalidData | UnexpectedEof | ConnectionReset, _) => hint.to_owned(),
                    _ => String::new(),
                };
                let message = format!("Redis at {endpoint} can't be reached ({error}){advice}");
                match error.kind() {
                    InvalidData if !advice.is_empty() => {
                        CallError::misconfigured(Cause::Disconnected, message)
                    }
                    _ => CallError::unavailable(Cause::Disconnected, message),
                }
            };
            let stream =
                config.connector.connect(endpoint, config.timeout, &dialer).await.map_err(unreachable)?;
            let stream = Recording { stream, greeting: Arc::clone(&greeting) };
            let info = RedisConnectionInfo::default().set_skip_set_lib_name();
            let settings = AsyncConnectionConfig::new();
            let opened =
                MultiplexedConnection::new_with_config(&info, stream, settings.set_response_timeout(None))
                    .await;
            opened
                .map(|(inner, driver)| (inner, Driver(tokio::spawn(driver))))
                .map_err(|error| CallError::from_redis_error(endpoint, &error))
        };
        let timed_out = || {
            CallError::unavailable(
                Cause::Timeout,
                format!("Redis at {endpoint} can't be reached within {:?}{hint}", config.timeout),
            )
        };
        let (inner, driver) =
            tokio::time::timeout(config.timeout, connect).await.map_err(|_| timed_out())??;
        let this =
            Self { endpoint: endpoint.clone(), inner, driver: Arc::new(driver), timeout: config.timeout };
        match this.log_in(config).await {
            Ok(hello) => {
                config.connector.has_connected.store(true, Ordering::Relaxed);
                Ok((this, hello))
            }
            Err(CallError { cause: cause @ (Cause::Disconnected | Cause::Timeout), error, .. }) => {
                let reason = match greeting.get() {
                    Some(Greeting::Refusal { code, message }) if cause == Cause::Disconnected => {
                        let refusal = CallError::from_server_error(endpoint, code, message);
                        return Err(match refusal.error.is_retryable() {
                            true => refusal,
                            false => CallError::login(refusal.message()),
                        });
                    }
                    Some(Greeting::Failure(reason)) => format!(" ({reason})"),
                    _ => String::new(),
                };
                let more = if has_connected { "" } else { ", and may need a client certificate" };
                let failure = match CertificateAdvice::READ_AT_STARTUP.for_error(&reason) {
                    Some(advice) => CallError::misconfigured(
                        cause,
                        format!("Redis at {endpoint} refuses the connection{reason}; {advice}"),
                    ),
                    None => CallError::unavailable(
                        cause,
                        format!(
                            "Redis at {endpoint} accepts the connection but does not respond{reason}{hint}{more}"
                        ),
                    ),
                };
                Err(CallError { error: failure.error.with_source(error), ..failure })
            }
            Err(failure) => Err(failure),
        }
    }

    /// Authenticates and sends `HELLO`. Only the reply shows whether the server is a Sentinel, which often has no
    /// password or a different one.
    async fn log_in(&self, config: &RedisConfig) -> Result<Hello, CallError> {
        let current = async |password: &Password| {
            password.get().await.map_err(|error| CallError::unavailable(Cause::Other, error.to_string()))
        };
        let password = match &config.password {
            Some(password) => Some(current(password).await?),
            None => config.address.password.clone(),
        };
        let has_login = password.is_some() || config.address.user.is_some();
        let mut login = RedisConnectionInfo::default();
        let mut refused = None;
        if has_login {
            match self.authenticate(config.address.user.as_deref(), &password.unwrap_or_default()).await {
                Ok(accepted) => login = accepted,
                Err(failure) => refused = Some(failure),
            }
        }
        if let Some(password) = config.sentinel_password.as_ref().filter(|_| refused.is_some() || !has_login)
        {
            // If this password is refused too, the next command reports it.
            login = self
                .authenticate(config.sentinel_user.as_deref(), &current(password).await?)
                .await
                .unwrap_or(login);
        }
        let hello = match self.query::<HashMap<String, Value>>(cmd("HELLO").arg(2)).await {
            Ok(mut fields) => {
                let is_dragonfly = fields.contains_key("dragonfly_version");
                let mut text = |name| {
                    fields
                        .remove(name)
                        .and_then(|value| String::from_redis_value(value).ok())
                        .unwrap_or_default()
                };
                Ok(Hello {
                    mode: text("mode"),
                    role: text("role"),
                    version: text("version"),
                    is_dragonfly,
                    login,
                })
            }
            Err(failure) if failure.cause == Cause::Denied || failure.is_unsupported() => {
                Ok(Hello::default())
            }
            Err(failure) if !has_login && failure.error.to_string().contains("NOAUTH") => {
                Err(CallError::login(format!(
                    "Redis at {} needs a password: write it as `redis://:password@host`; Sentinels with their own password \
                     need the right `sentinel_password`",
                    self.endpoint
                )))
            }
            Err(failure) => Err(failure),
        };
        match (hello, refused) {
            (Ok(hello), _) if hello.mode == "sentinel" => Ok(hello),
            (_, Some(failure @ CallError { cause: Cause::Disconnected | Cause::Timeout, .. })) => {
                Err(failure)
            }
            // A server that refuses the connection sends its reason in place of any reply, so the password is not at fault.
            (Err(CallError { cause: Cause::Disconnected, .. }), Some(failure))
                if failure.cause == Cause::Login || !failure.mentions(&["pass", "auth"]) =>
            {
                Err(failure)
            }
            (_, Some(failure)) => {
                let advice = "in an address write `%` as %25; Sentinels with another password need `sentinel_password`";
                Err(CallError::login(format!("the login is refused: {}; {advice}", failure.message())))
            }
            (hello, None) => hello,
        }
    }

    async fn authenticate(
        &self,
        user: Option<&str>,
        password: &str,
    ) -> Result<RedisConnectionInfo, CallError> {
        self.query::<()>(cmd("AUTH").arg(user).arg(password)).await?;
        let login = RedisConnectionInfo::default().set_password(password);
        Ok(user.into_iter().fold(login, RedisConnectionInfo::set_username))
    }

    pub(super) fn is_open(&self) -> bool {
        !self.driver.0.is_finished()
    }

    pub(super) fn close(&self) {
        self.driver.0.abort();
    }

    pub(super) async fn query<T: FromRedisValue>(&self, command: &Cmd) -> Result<T, CallError> {
        let value = self.with_timeout(self.timeout, self.inner.clone().send_packed_command(command)).await?;
        self.read(value)
    }

    /// Sends a pipeline, and returns one value per command, which may be an error. `max_blocking` is how long the server
    /// may block before it replies.
    pub(super) async fn query_pipeline(
        &self,
        commands: &Pipeline,
        max_blocking: Duration,
    ) -> Result<Vec<Value>, CallError> {
        self.with_timeout(
            self.timeout + max_blocking,
            self.inner.clone().send_packed_commands(commands, 0, commands.len()),
        )
        .await
    }

    pub(super) fn read<T: FromRedisValue>(&self, value: Value) -> Result<T, CallError> {
        T::from_redis_value(self.unless_error(value)?).map_err(|_| CallError::unexpected_reply())
    }

    pub(super) fn unless_error(&self, value: Value) -> Result<Value, CallError> {
        match value {
            Value::ServerError(error) => Err(CallError::from_server_error(
                &self.endpoint,
                error.code(),
                error.details().unwrap_or_default(),
            )),
            value => Ok(value),
        }
    }

    async fn with_timeout<T>(
        &self,
        limit: Duration,
        response: impl Future<Output = RedisResult<T>>,
    ) -> Result<T, CallError> {
        match tokio::time::timeout(limit, response).await {
            Ok(response) => response.map_err(|error| CallError::from_redis_error(&self.endpoint, &error)),
            Err(_) => Err(CallError::unavailable(
                Cause::Timeout,
                format!("Redis at {} did not respond within {limit:?}", self.endpoint),
            )),
        }
    }
}
