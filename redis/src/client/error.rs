//! Classifies failed calls. The cause determines whether the client retries, reconnects or follows a redirect.

use einmal::{StoreError, StoreErrorKind};
use redis::RedisError;

use crate::address::Endpoint;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// The connection failed or was closed. The call may have run.
    Disconnected,
    /// No reply arrived in time.
    Timeout,
    /// The server is not a primary. The call has not run.
    Replica,
    /// The server does not own the slot. The call has not run.
    Moved,
    /// The key has migrated to the given node. The call has not run.
    Ask(Endpoint),
    /// The server has not loaded the script. The call has not run.
    NoScript,
    /// The slot is migrating to another node.
    TryAgain,
    /// The server has reached its `maxmemory`.
    NoMemory,
    /// The password is wrong or missing.
    Login,
    /// The user may not run the command, or the server does not know it.
    Denied,
    /// The record of the key at this index cannot be decoded.
    Undecodable(usize),
    Other,
}

#[derive(Clone, Debug)]
pub(crate) struct CallError {
    pub(crate) cause: Cause,
    pub(crate) error: StoreError,
    /// Whether this is the cached failure of an earlier call.
    pub(crate) is_cached: bool,
    /// Whether the server replied with the generic code `ERR`, which hosted services also use for what they disable.
    pub(crate) is_rejection: bool,
    /// The new owner of the slot, after a `MOVED` redirect.
    pub(crate) moved_to: Option<Box<Endpoint>>,
}

impl CallError {
    pub(crate) fn new(cause: Cause, kind: StoreErrorKind, message: impl Into<String>) -> Self {
        Self {
            cause,
            error: StoreError::new(kind, message),
            is_cached: false,
            is_rejection: false,
            moved_to: None,
        }
    }

    pub(crate) fn unavailable(cause: Cause, message: impl Into<String>) -> Self {
        Self::new(cause, StoreErrorKind::Unavailable, message)
    }

    /// Creates an error whose message says what to change. It is retryable, because an operator can do that while the
    /// program runs, but does not advise a retry.
    pub(crate) fn misconfigured(cause: Cause, message: impl Into<String>) -> Self {
        let failure = Self::unavailable(cause, message);
        Self { error: failure.error.without_advice(), ..failure }
    }

    /// Creates an error that retrying cannot fix.
    pub(crate) fn misuse(message: impl Into<String>) -> Self {
        Self::new(Cause::Other, StoreErrorKind::Misuse, message)
    }

    pub(crate) fn login(message: String) -> Self {
        Self::new(Cause::Login, StoreErrorKind::Misuse, message)
    }

    pub(crate) fn unexpected_reply() -> Self {
        Self::misuse("Redis returned a reply in an unexpected format")
    }

    /// Returns the error's text without the advice to retry, for quoting in another message.
    pub(crate) fn message(&self) -> String {
        self.error.to_string().trim_end_matches("; try again").to_owned()
    }

    /// Returns whether the error's text contains one of the lower-case `phrases`.
    pub(crate) fn mentions(&self, phrases: &[&str]) -> bool {
        let message = self.message().to_lowercase();
        // The host's name must not match.
        let reply = message.split_once(" returned an error: ").map_or(&*message, |(_, reply)| reply);
        phrases.iter().any(|phrase| reply.contains(phrase))
    }

    /// Returns whether the server says that it does not offer the command to anyone.
    pub(crate) fn is_unsupported(&self) -> bool {
        self.is_rejection
            && self.mentions(&[
                "unknown command",
                "unsupported",
                "not supported",
                "not allowed",
                "command is not available",
            ])
    }

    pub(crate) fn into_error(self) -> StoreError {
        self.error
    }

    pub(crate) fn from_redis_error(endpoint: &Endpoint, error: &RedisError) -> Self {
        match error.code() {
            Some(code) => Self::from_server_error(endpoint, code, error.detail().unwrap_or_default()),
            // The error's text is left out, because it can contain the value that could not be parsed.
            None if !error.is_io_error() => Self::unavailable(
                Cause::Disconnected,
                format!("{endpoint} did not respond with the Redis protocol ({:?})", error.kind()),
            ),
            None => Self::unavailable(
                Cause::Disconnected,
                format!("the connection to Redis at {endpoint} was closed ({error})"),
            ),
        }
    }

    /// Classifies an error reply from the server.
    pub(crate) fn from_server_error(endpoint: &Endpoint, code: &str, message: &str) -> Self {
        // The rest of the message can quote the command's arguments.
        let message = message.split(", with args").next().unwrap_or_default();
        let (kind, cause) = match code {
            "MOVED" => (StoreErrorKind::Unavailable, Cause::Moved),
            "ASK" => (
                StoreErrorKind::Unavailable,
                redirect_target(endpoint, message).map_or(Cause::Moved, Cause::Ask),
            ),
            "READONLY" | "MASTERDOWN" => (StoreErrorKind::Unavailable, Cause::Replica),
            // The primary became a replica while the command was blocked.
            "UNBLOCKED" => (StoreErrorKind::Unavailable, Cause::Disconnected),
            "NOSCRIPT" => (StoreErrorKind::Unavailable, Cause::NoScript),
            "TRYAGAIN" => (StoreErrorKind::Unavailable, Cause::TryAgain),
            "CLUSTERDOWN" => (StoreErrorKind::Unavailable, Cause::Moved),
            "OOM" => {
                let message =
                    format!("Redis at {endpoint} has reached its `maxmemory` and accepts no new keys");
                return Self::new(Cause::NoMemory, StoreErrorKind::Full, message);
            }
            "UNDECODABLE" => {
                (StoreErrorKind::Undecodable, message.trim().parse().map_or(Cause::Other, Cause::Undecodable))
            }
            // The server is in protected mode.
            "DENIED" => (StoreErrorKind::Misuse, Cause::Login),
            "NOPERM" => (StoreErrorKind::Misuse, Cause::Denied),
            "ERR" if message.starts_with("unknown command") || message.starts_with("unknown subcommand") => {
                (StoreErrorKind::Misuse, Cause::Denied)
            }
            "NOAUTH" | "WRONGPASS" | "CROSSSLOT" | "WRONGTYPE" => (StoreErrorKind::Misuse, Cause::Other),
            _ => (StoreErrorKind::Unavailable, Cause::Other),
        };
        let moved_to = redirect_target(endpoint, message).filter(|_| code == "MOVED").map(Box::new);
        Self {
            moved_to,
            is_rejection: code == "ERR",
            ..Self::new(cause, kind, format!("Redis at {endpoint} returned an error: {code} {message}"))
        }
    }
}

/// Parses the `slot host:port` of a redirect. A missing host means the host of the server that sent it.
fn redirect_target(endpoint: &Endpoint, message: &str) -> Option<Endpoint> {
    let (host, port) = message.split_once(' ')?.1.trim().rsplit_once(':')?;
    Some(Endpoint {
        host: if host.is_empty() || host == "?" { endpoint.host.clone() } else { host.to_owned() },
        port: port.parse().ok()?,
    })
}
