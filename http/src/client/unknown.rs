//! The error of a request that was accepted, but whose result could not be polled.

use std::fmt;

use reqwest::Url;

/// The server has accepted a [long operation](super::SameKey#long-operations), but polling has ended without its
/// result. The operation may still succeed, so never repeat it under a new key.
///
/// `Debug` and `Display` show neither the key nor the address, because both may give access to the response.
///
/// ```
/// use einmal_http::client::OutcomeUnknown;
///
/// fn key_to_retry_with(error: &reqwest_middleware::Error) -> Option<&str> {
///     let reqwest_middleware::Error::Middleware(error) = error else { return None };
///     error.downcast_ref::<OutcomeUnknown>().map(OutcomeUnknown::key)
/// }
/// ```
pub struct OutcomeUnknown {
    pub(super) key: String,
    pub(super) status_url: Url,
    pub(super) reason: Stopped,
}

/// Why polling has ended.
#[derive(Clone, Copy, Debug)]
pub(super) enum Stopped {
    TimedOut,
    Refused,
}

impl OutcomeUnknown {
    /// Returns the value of the request's key header. With that header, the same request finds the same operation.
    #[must_use]
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Returns the address of the operation's status, which the server sent as `operation-location`.
    #[must_use]
    pub const fn status_url(&self) -> &Url {
        &self.status_url
    }
}

impl fmt::Debug for OutcomeUnknown {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OutcomeUnknown").field("reason", &self.reason).finish_non_exhaustive()
    }
}

impl fmt::Display for OutcomeUnknown {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reason = match self.reason {
            Stopped::TimedOut => "no result arrived within `follow_for`",
            Stopped::Refused => "a poll for its result was refused",
        };
        write!(
            f,
            "the request was accepted, but its outcome is unknown, because {reason}: poll its status address, or send \
             it again with the same key"
        )
    }
}

impl std::error::Error for OutcomeUnknown {}
