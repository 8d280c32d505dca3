//! Which responses answer the repeats of their request.
//!
//! 5xx are not kept by default: most are passing troubles, and a client that retries wants to get past them. A panic
//! counts as a 500 of the handler's.

use std::fmt;
use std::sync::Arc;

use http::{StatusCode, response};

/// Which responses are kept, to answer the repeats of their request. One that is not kept frees its key: the next
/// request with it reaches the handler again. So it does after an error of the service, under every policy.
///
/// A handler that panics is answered by a 500, which is kept as any other: it may have had its effect.
///
/// A response of the status 1xx is never kept.
#[derive(Clone, Default)]
#[non_exhaustive]
pub enum ResponsePolicy {
    /// 2xx, 3xx, and those 4xx that the same request would get again: not 401, 403, 408, 409, 421, 423, 425 and 429,
    /// and no 5xx. The default.
    ///
    /// A handler that had its effect and then answered 5xx **runs again**. Where that costs money, take
    /// [`Everything`](ResponsePolicy::Everything).
    #[default]
    Deterministic,
    /// Whatever the handler returned, 5xx too. Mark "nothing was done, try again" by [`DoNotKeep`].
    Everything,
    /// What Stripe's first API keeps: everything that came of work, also 500; and not what was refused before it, by
    /// 400, 401, 403, 409 and 429.
    Stripe,
    /// 2xx.
    SuccessOnly,
    /// Those that the function says `true` to.
    Custom(Arc<dyn Fn(&response::Parts) -> bool + Send + Sync>),
}

impl ResponsePolicy {
    /// Those that `keeps` says `true` to.
    #[must_use]
    pub fn custom(keeps: impl Fn(&response::Parts) -> bool + Send + Sync + 'static) -> Self {
        Self::Custom(Arc::new(keeps))
    }

    pub(crate) fn keeps(&self, response: &response::Parts) -> bool {
        let status = response.status;
        if status.is_informational() || response.extensions.get::<DoNotKeep>().is_some() {
            return false;
        }
        match self {
            Self::Deterministic => match status {
                StatusCode::UNAUTHORIZED
                | StatusCode::FORBIDDEN
                | StatusCode::REQUEST_TIMEOUT
                | StatusCode::CONFLICT
                | StatusCode::MISDIRECTED_REQUEST
                | StatusCode::LOCKED
                | StatusCode::TOO_EARLY
                | StatusCode::TOO_MANY_REQUESTS => false,
                status => status.as_u16() < 500,
            },
            Self::Everything => true,
            Self::Stripe => !matches!(status.as_u16(), 400 | 401 | 403 | 409 | 429),
            Self::SuccessOnly => status.is_success(),
            Self::Custom(keeps) => keeps(response),
        }
    }
}

impl fmt::Debug for ResponsePolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Deterministic => "Deterministic",
            Self::Everything => "Everything",
            Self::Stripe => "Stripe",
            Self::SuccessOnly => "SuccessOnly",
            Self::Custom(_) => "Custom",
        })
    }
}

/// In the extensions of a response: this one is not kept, whatever the policy says, and its key is free. With axum a
/// handler returns `(Extension(DoNotKeep), …)`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DoNotKeep;

#[cfg(test)]
mod tests {
    use http::Response;

    use super::*;

    #[test]
    fn each_policy_stores_the_documented_statuses() {
        let stored = |policy: &ResponsePolicy| -> Vec<u16> {
            let with_status = |status: u16| {
                let mut response = Response::new(());
                *response.status_mut() = StatusCode::from_u16(status).unwrap();
                response.into_parts().0
            };
            let all = [
                101, 200, 201, 204, 302, 304, 400, 401, 402, 403, 404, 408, 409, 410, 421, 422, 423, 425,
                429, 500, 503,
            ];
            all.into_iter().filter(|status| policy.keeps(&with_status(*status))).collect()
        };
        assert_eq!(stored(&ResponsePolicy::Deterministic), [200, 201, 204, 302, 304, 400, 402, 404, 410, 422]);
        assert_eq!(stored(&ResponsePolicy::Everything).len(), 20);
        assert_eq!(
            stored(&ResponsePolicy::Stripe),
            [200, 201, 204, 302, 304, 402, 404, 408, 410, 421, 422, 423, 425, 500, 503]
        );
        assert_eq!(stored(&ResponsePolicy::SuccessOnly), [200, 201, 204]);
        assert_eq!(stored(&ResponsePolicy::custom(|response| response.status == 409)), [409]);
    }
}
