//! What went wrong with a call, and what follows from it.

use einmal::{StoreError, StoreErrorKind};
use redis::RedisError;

use crate::address::Endpoint;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// There is no connection, or it has ended. What was sent may have run.
    Disconnected,
    /// No answer came in time.
    Timeout,
    /// These have not run: the server is no primary, or does not have the slot, or not the script.
    Replica,
    Moved,
    Ask(Endpoint),
    NoScript,
    /// Its slot is on its way to another node.
    TryAgain,
    NoMemory,
    /// The password is wrong, or missing.
    Login,
    /// The user may not, or the server has no such command.
    Denied,
    /// The key of this number can't be read.
    Undecodable(usize),
    Other,
}

#[derive(Clone, Debug)]
pub(crate) struct CallError {
    pub(crate) cause: Cause,
    pub(crate) error: StoreError,
    /// It is that of an earlier call.
    pub(crate) is_cached: bool,
    /// Who has the slot now.
    pub(crate) moved_to: Option<Box<Endpoint>>,
}

impl CallError {
    pub(crate) fn new(cause: Cause, kind: StoreErrorKind, message: impl Into<String>) -> Self {
        Self { cause, error: StoreError::new(kind, message), is_cached: false, moved_to: None }
    }

    pub(crate) fn unavailable(cause: Cause, message: impl Into<String>) -> Self {
        Self::new(cause, StoreErrorKind::Unavailable, message)
    }

    /// What no waiting mends.
    pub(crate) fn misuse(message: impl Into<String>) -> Self {
        Self::new(Cause::Other, StoreErrorKind::Misuse, message)
    }

    pub(crate) fn login(message: String) -> Self {
        Self::new(Cause::Login, StoreErrorKind::Misuse, message)
    }

    pub(crate) fn unexpected_reply() -> Self {
        Self::misuse("Redis answered in another form than expected")
    }

    pub(crate) fn into_error(self) -> StoreError {
        self.error
    }

    pub(crate) fn from_redis_error(endpoint: &Endpoint, error: &RedisError) -> Self {
        match error.code() {
            Some(code) => Self::from_server_error(endpoint, code, error.detail().unwrap_or_default()),
            // Its text can show the value that it could not read.
            None if !error.is_io_error() => Self::unavailable(
                Cause::Disconnected,
                format!("{endpoint} did not answer as Redis does ({:?})", error.kind()),
            ),
            None => Self::unavailable(
                Cause::Disconnected,
                format!("the connection to Redis at {endpoint} has ended ({error})"),
            ),
        }
    }

    /// Of the server's own error.
    pub(crate) fn from_server_error(endpoint: &Endpoint, code: &str, message: &str) -> Self {
        // What follows can repeat the arguments.
        let message = message.split(", with args").next().unwrap_or_default();
        let (kind, cause) = match code {
            "MOVED" => (StoreErrorKind::Unavailable, Cause::Moved),
            "ASK" => (StoreErrorKind::Unavailable, redirect_target(endpoint, message).map_or(Cause::Moved, Cause::Ask)),
            "READONLY" | "MASTERDOWN" => (StoreErrorKind::Unavailable, Cause::Replica),
            // A primary that has become a replica meanwhile.
            "UNBLOCKED" => (StoreErrorKind::Unavailable, Cause::Disconnected),
            "NOSCRIPT" => (StoreErrorKind::Unavailable, Cause::NoScript),
            "TRYAGAIN" => (StoreErrorKind::Unavailable, Cause::TryAgain),
            "CLUSTERDOWN" => (StoreErrorKind::Unavailable, Cause::Moved),
            "OOM" => {
                let message = format!("Redis at {endpoint} has reached its `maxmemory`, and takes no new key");
                return Self::new(Cause::NoMemory, StoreErrorKind::Full, message);
            }
            "UNDECODABLE" => {
                (StoreErrorKind::Undecodable, message.trim().parse().map_or(Cause::Other, Cause::Undecodable))
            }
            "NOPERM" => (StoreErrorKind::Misuse, Cause::Denied),
            "ERR" if message.starts_with("unknown command") || message.starts_with("unknown subcommand") => {
                (StoreErrorKind::Misuse, Cause::Denied)
            }
            "NOAUTH" | "WRONGPASS" | "CROSSSLOT" | "WRONGTYPE" => (StoreErrorKind::Misuse, Cause::Other),
            _ => (StoreErrorKind::Unavailable, Cause::Other),
        };
        let moved_to = redirect_target(endpoint, message).filter(|_| code == "MOVED").map(Box::new);
        Self { moved_to, ..Self::new(cause, kind, format!("Redis at {endpoint} said: {code} {message}")) }
    }
}

/// The server in `slot host:port`. Without a known host it is on that of the one which said so.
fn redirect_target(endpoint: &Endpoint, message: &str) -> Option<Endpoint> {
    let (host, port) = message.split_once(' ')?.1.trim().rsplit_once(':')?;
    Some(Endpoint {
        host: if host.is_empty() || host == "?" { endpoint.host.clone() } else { host.to_owned() },
        port: port.parse().ok()?,
    })
}
