//! One connection, logged in.

use std::collections::HashMap;
use std::io;
use std::io::ErrorKind::{ConnectionReset, InvalidData, UnexpectedEof};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use einmal::Password;
use redis::aio::MultiplexedConnection;
use redis::{
    AsyncConnectionConfig, Cmd, FromRedisValue, Pipeline, RedisConnectionInfo, RedisResult, Value, cmd,
};
use tokio::task::JoinHandle;

use super::trouble::{Cause, Trouble};
use crate::address::Place;
use crate::config::RedisConfig;

#[derive(Clone, Debug)]
pub(super) struct Connection {
    pub(super) place: Place,
    inner: MultiplexedConnection,
    driver: Arc<Driver>,
    timeout: Duration,
}

/// Ends with the last handle, also while an answer is still missing.
#[derive(Debug)]
struct Driver(JoinHandle<()>);

impl Drop for Driver {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// What a server says of itself. A proxy may say nothing.
#[derive(Debug, Default)]
pub(super) struct Hello {
    pub(super) mode: String,
    pub(super) role: String,
    pub(super) version: String,
}

impl Connection {
    pub(super) async fn open(config: &RedisConfig, place: &Place) -> Result<(Self, Hello), Trouble> {
        // Once a server of this address has answered, its scheme is not the cause.
        let has_worked = config.connector.has_worked.load(Ordering::Relaxed);
        let hint = match config.address.is_tls {
            _ if has_worked => "",
            true => "; a server without TLS needs `redis://`",
            false => "; a server with TLS needs `rediss://`",
        };
        let connect = async {
            let unreachable = |error: io::Error| {
                let advice = match (error.kind(), error.to_string()) {
                    (_, said) if said.contains("not valid for name") => String::new(),
                    (_, said) if said.contains("peer certificate") => {
                        "; name who vouches for it by `tls`".to_owned()
                    }
                    (InvalidData | UnexpectedEof | ConnectionReset, _) => hint.to_owned(),
                    _ => String::new(),
                };
                Trouble::unavailable(
                    Cause::Broken,
                    format!("Redis at {place} can't be reached ({error}){advice}"),
                )
            };
            let stream = config.connector.connect(place).await.map_err(unreachable)?;
            let (info, settings) =
                (RedisConnectionInfo::default().set_skip_set_lib_name(), AsyncConnectionConfig::new());
            let opened =
                MultiplexedConnection::new_with_config(&info, stream, settings.set_response_timeout(None))
                    .await;
            opened
                .map(|(inner, driver)| (inner, Driver(tokio::spawn(driver))))
                .map_err(|error| Trouble::of(place, &error))
        };
        let silent = || {
            Trouble::unavailable(
                Cause::Silent,
                format!("Redis at {place} can't be reached within {:?}{hint}", config.timeout),
            )
        };
        let (inner, driver) = tokio::time::timeout(config.timeout, connect).await.map_err(|_| silent())??;
        let this = Self { place: place.clone(), inner, driver: Arc::new(driver), timeout: config.timeout };
        match this.log_in(config).await {
            Ok(hello) => {
                config.connector.has_worked.store(true, Ordering::Relaxed);
                Ok((this, hello))
            }
            Err(Trouble { cause: cause @ (Cause::Broken | Cause::Silent), error, .. }) => {
                let more = if has_worked { "" } else { ", and may need a client's certificate" };
                let message =
                    format!("Redis at {place} takes a connection, and does not answer on it{hint}{more}");
                let trouble = Trouble::unavailable(cause, message);
                Err(Trouble { error: trouble.error.with_source(error), ..trouble })
            }
            Err(trouble) => Err(trouble),
        }
    }

    /// Only its answer tells whether it is a Sentinel. These often have no password, or another one.
    async fn log_in(&self, config: &RedisConfig) -> Result<Hello, Trouble> {
        let current = async |password: &Password| {
            password.get().await.map_err(|error| Trouble::unavailable(Cause::Other, error.to_string()))
        };
        let password = match &config.password {
            Some(password) => Some(current(password).await?),
            None => config.address.password.clone(),
        };
        let has_login = password.is_some() || config.address.user.is_some();
        let mut refused = None;
        if has_login {
            refused = self
                .ask::<()>(cmd("AUTH").arg(&config.address.user).arg(password.unwrap_or_default()))
                .await
                .err();
        }
        if let Some(password) = config.sentinel_password.as_ref().filter(|_| refused.is_some() || !has_login)
        {
            // If it is refused too, the next command says so.
            let _ = self.ask::<()>(cmd("AUTH").arg(current(password).await?)).await;
        }
        let hello = match self.ask::<HashMap<String, Value>>(cmd("HELLO").arg(2)).await {
            Ok(mut said) => {
                let mut text = |name| {
                    said.remove(name)
                        .and_then(|value| String::from_redis_value(value).ok())
                        .unwrap_or_default()
                };
                Ok(Hello { mode: text("mode"), role: text("role"), version: text("version") })
            }
            Err(Trouble { cause: Cause::Denied, .. }) => Ok(Hello::default()),
            Err(trouble) if !has_login && trouble.error.to_string().contains("NOAUTH") => {
                Err(Trouble::login(format!(
                    "Redis at {} needs a password: write it as `redis://:password@host`; Sentinels with one of their own \
                     need the right `sentinel_password`",
                    self.place
                )))
            }
            Err(trouble) => Err(trouble),
        };
        match (hello, refused) {
            (Ok(hello), _) if hello.mode == "sentinel" => Ok(hello),
            (_, Some(trouble @ Trouble { cause: Cause::Broken | Cause::Silent, .. })) => Err(trouble),
            // That is said in place of any answer.
            (_, Some(trouble)) if trouble.error.to_string().contains("max number of clients") => Err(trouble),
            (_, Some(trouble)) => {
                let advice = "in an address write `%` as %25; Sentinels with another password need `sentinel_password`";
                Err(Trouble::login(format!(
                    "the login is refused: {}; {advice}",
                    trouble.error.to_string().trim_end_matches("; try again")
                )))
            }
            (hello, None) => hello,
        }
    }

    pub(super) fn is_open(&self) -> bool {
        !self.driver.0.is_finished()
    }

    pub(super) fn close(&self) {
        self.driver.0.abort();
    }

    pub(super) async fn ask<T: FromRedisValue>(&self, command: &Cmd) -> Result<T, Trouble> {
        let value = self.within(self.timeout, self.inner.clone().send_packed_command(command)).await?;
        self.read(value)
    }

    /// One value for each command, which can be an error. `blocks` is how long the server may wait before it answers.
    pub(super) async fn ask_all(&self, commands: &Pipeline, blocks: Duration) -> Result<Vec<Value>, Trouble> {
        self.within(
            self.timeout + blocks,
            self.inner.clone().send_packed_commands(commands, 0, commands.len()),
        )
        .await
    }

    pub(super) fn read<T: FromRedisValue>(&self, value: Value) -> Result<T, Trouble> {
        T::from_redis_value(self.unless_error(value)?).map_err(|_| Trouble::odd())
    }

    pub(super) fn unless_error(&self, value: Value) -> Result<Value, Trouble> {
        match value {
            Value::ServerError(error) => {
                Err(Trouble::said(&self.place, error.code(), error.details().unwrap_or_default()))
            }
            value => Ok(value),
        }
    }

    async fn within<T>(
        &self,
        limit: Duration,
        answer: impl Future<Output = RedisResult<T>>,
    ) -> Result<T, Trouble> {
        match tokio::time::timeout(limit, answer).await {
            Ok(answer) => answer.map_err(|error| Trouble::of(&self.place, &error)),
            Err(_) => Err(Trouble::unavailable(
                Cause::Silent,
                format!("Redis at {} has not answered within {limit:?}", self.place),
            )),
        }
    }
}
