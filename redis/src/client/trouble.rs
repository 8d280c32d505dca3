//! What went wrong with a call, and what follows from it.

use einmal::{StoreError, StoreErrorKind};
use redis::RedisError;

use crate::address::Place;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// There is no connection, or it has ended. What was sent may have run.
    Broken,
    /// No answer came in time.
    Silent,
    /// These have not run: the server is no primary, or does not have the slot, or not the script.
    Replica,
    Moved,
    Ask(Place),
    NoScript,
    /// Its slot is on its way to another node.
    Soon,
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
pub(crate) struct Trouble {
    pub(crate) cause: Cause,
    pub(crate) error: StoreError,
    /// It is that of an earlier call.
    pub(crate) is_remembered: bool,
    /// Who has the slot now.
    pub(crate) moved_to: Option<Box<Place>>,
}

impl Trouble {
    pub(crate) fn new(cause: Cause, kind: StoreErrorKind, message: impl Into<String>) -> Self {
        Self { cause, error: StoreError::new(kind, message), is_remembered: false, moved_to: None }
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

    pub(crate) fn odd() -> Self {
        Self::misuse("Redis answered in another form than expected")
    }

    pub(crate) fn into_error(self) -> StoreError {
        self.error
    }

    pub(crate) fn of(place: &Place, error: &RedisError) -> Self {
        match error.code() {
            Some(code) => Self::said(place, code, error.detail().unwrap_or_default()),
            // Its text can show the value that it could not read.
            None if !error.is_io_error() => Self::unavailable(
                Cause::Broken,
                format!("{place} did not answer as Redis does ({:?})", error.kind()),
            ),
            None => Self::unavailable(
                Cause::Broken,
                format!("the connection to Redis at {place} has ended ({error})"),
            ),
        }
    }

    /// Of the server's own error.
    pub(crate) fn said(place: &Place, code: &str, words: &str) -> Self {
        // What follows can repeat the arguments.
        let words = words.split(", with args").next().unwrap_or_default();
        let (kind, cause) = match code {
            "MOVED" => (StoreErrorKind::Unavailable, Cause::Moved),
            "ASK" => (StoreErrorKind::Unavailable, named(place, words).map_or(Cause::Moved, Cause::Ask)),
            "READONLY" | "MASTERDOWN" => (StoreErrorKind::Unavailable, Cause::Replica),
            // A primary that has become a replica meanwhile.
            "UNBLOCKED" => (StoreErrorKind::Unavailable, Cause::Broken),
            "NOSCRIPT" => (StoreErrorKind::Unavailable, Cause::NoScript),
            "TRYAGAIN" => (StoreErrorKind::Unavailable, Cause::Soon),
            "CLUSTERDOWN" => (StoreErrorKind::Unavailable, Cause::Moved),
            "OOM" => {
                let message = format!("Redis at {place} has reached its `maxmemory`, and takes no new key");
                return Self::new(Cause::NoMemory, StoreErrorKind::Full, message);
            }
            "UNDECODABLE" => {
                (StoreErrorKind::Undecodable, words.trim().parse().map_or(Cause::Other, Cause::Undecodable))
            }
            "NOPERM" => (StoreErrorKind::Misuse, Cause::Denied),
            "ERR" if words.starts_with("unknown command") || words.starts_with("unknown subcommand") => {
                (StoreErrorKind::Misuse, Cause::Denied)
            }
            "NOAUTH" | "WRONGPASS" | "CROSSSLOT" | "WRONGTYPE" => (StoreErrorKind::Misuse, Cause::Other),
            _ => (StoreErrorKind::Unavailable, Cause::Other),
        };
        let moved_to = named(place, words).filter(|_| code == "MOVED").map(Box::new);
        Self { moved_to, ..Self::new(cause, kind, format!("Redis at {place} said: {code} {words}")) }
    }
}

/// The server in `slot host:port`. Without a known host it is on that of the one which said so.
fn named(place: &Place, words: &str) -> Option<Place> {
    let (host, port) = words.split_once(' ')?.1.trim().rsplit_once(':')?;
    Some(Place {
        host: if host.is_empty() || host == "?" { place.host.clone() } else { host.to_owned() },
        port: port.parse().ok()?,
    })
}
