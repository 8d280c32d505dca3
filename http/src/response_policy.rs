//! The policy that decides which responses are stored and replayed to duplicates.
//!
//! 5xx responses are not stored by default, because most are transient and a client retries to get past them. A panic
//! counts as a 500 from the handler.

use std::fmt;
use std::sync::Arc;

use http::{StatusCode, response};

use crate::writes::Writes;

/// Selects which responses are stored and replayed to duplicates.
///
/// If the policy does not select a response, its key is released, so the next request with that key runs the handler
/// again. An error from the inner service also releases the key, under every policy. A selected response never
/// releases its key, even if it is [too large to store](crate::IdempotencyLayerBuilder::max_response_body).
///
/// A panic in the handler gives a 500, which is treated like any other 500, because the effect may have happened.
///
/// No policy stores the rejections of axum's extractors, such as `Json` and `Path`, or its empty 405, because the
/// handler has not run. They are recognized by their text, so add [`DoNotKeep`] to the rejections of other
/// extractors, and to those that you rewrite. In a long operation, a rejection is treated like a response of the
/// handler.
///
/// 1xx responses are never stored. Whether a stored error response commits the handler's writes is a
/// [separate setting](crate::IdempotencyLayerBuilder::on_error_response).
///
/// For payments, keep the default policy, so that a retry can finish a request that failed after its charge. If the
/// provider takes an idempotency key, charge in a [step](einmal::Steps) and pass the step's key. Otherwise use
/// [`Steps::run_at_most_once`](einmal::Steps::run_at_most_once).
///
/// ```
/// use einmal_http::{IdempotencyLayer, ResponsePolicy};
///
/// # let store = einmal::MemoryStore::default();
/// // A client may correct a refused request, and send it again with the same key.
/// let layer = IdempotencyLayer::builder(store).unscoped().responses(ResponsePolicy::SuccessOnly).build()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Default)]
#[non_exhaustive]
pub enum ResponsePolicy {
    /// Stores 2xx, 3xx, and the 4xx responses that a retry would get again. Does not store 401, 403, 408, 409, 421,
    /// 423, 425, 429 or any 5xx. This is the default.
    ///
    /// A handler that returns 5xx after its effect **runs again**. To keep the effect from repeating, run it in a
    /// [step](einmal::Steps).
    #[default]
    Deterministic,
    /// Stores every response, including 5xx.
    ///
    /// **A stored 500 can never be retried** with its key. If the handler charged a card and then failed to write
    /// the order, every retry gets the 500, and the order is never written. Add [`DoNotKeep`] to a response that
    /// the client should retry.
    Everything,
    /// Follows Stripe's v1 API. Stores every result of executing the request, including 500, but not 400, 401, 403,
    /// 409 or 429, which refuse it before execution. As with [`Everything`](ResponsePolicy::Everything), a stored 500
    /// can never be retried.
    Stripe,
    /// Stores only 2xx responses.
    SuccessOnly,
    /// Stores the responses for which the function returns `true`.
    Custom(Arc<dyn Fn(&response::Parts) -> bool + Send + Sync>),
}

impl ResponsePolicy {
    /// Creates a policy that stores the responses for which `stores` returns `true`.
    #[must_use]
    pub fn custom(stores: impl Fn(&response::Parts) -> bool + Send + Sync + 'static) -> Self {
        Self::Custom(Arc::new(stores))
    }

    /// Returns whether the policy selects this response for storage.
    pub(crate) fn stores(&self, response: &response::Parts) -> bool {
        let status = response.status;
        if status.is_informational() || response.extensions.get::<DoNotKeep>().is_some() {
            return false;
        }
        if response.extensions.get() == Some(&Writes::Commit) {
            return true;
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
            Self::Custom(stores) => stores(response),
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

/// A response extension that prevents the response from being stored, regardless of the policy, and releases its key.
///
/// With axum, return `(Extension(DoNotKeep), …)` from the handler.
///
/// ```
/// use axum::{Extension, http::StatusCode, response::IntoResponse};
/// use einmal_http::DoNotKeep;
///
/// // Nothing was charged, so the client may retry with the same key.
/// fn bank_unavailable() -> impl IntoResponse {
///     (StatusCode::SERVICE_UNAVAILABLE, Extension(DoNotKeep), "try again later")
/// }
/// ```
#[doc(alias = "DoNotStore")]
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
            all.into_iter().filter(|status| policy.stores(&with_status(*status))).collect()
        };
        assert_eq!(
            stored(&ResponsePolicy::Deterministic),
            [200, 201, 204, 302, 304, 400, 402, 404, 410, 422]
        );
        assert_eq!(stored(&ResponsePolicy::Everything).len(), 20);
        assert_eq!(
            stored(&ResponsePolicy::Stripe),
            [200, 201, 204, 302, 304, 402, 404, 408, 410, 421, 422, 423, 425, 500, 503]
        );
        assert_eq!(stored(&ResponsePolicy::SuccessOnly), [200, 201, 204]);
        assert_eq!(stored(&ResponsePolicy::custom(|response| response.status == 409)), [409]);
    }
}
