//! Turns the status of an HTTP response into a [`Failure`].

use std::time::Duration;

use einmal::__private::parse_retry_after;
use einmal::{Failure, SystemClock};
use http::header::RETRY_AFTER;
use http::{HeaderMap, StatusCode};

/// A server rounds its wait to whole seconds, so zero must not cause a tight loop.
const MIN_WAIT: Duration = Duration::from_secs(1);
const MAX_WAIT: Duration = Duration::from_hours(24);

/// Checks the response to an HTTP call **that is safe to repeat**, such as one with an idempotency key.
///
/// It takes the types of the `http` crate, which reqwest and hyper use too. Match the statuses that have a special
/// meaning for your provider before you call it.
///
/// # Errors
///
/// | status | failure | reason |
/// |---|---|---|
/// | 2xx | none | |
/// | 400, 422, 413 without `Retry-After` | [`reject`](Failure::reject) | The message is at fault. |
/// | 403, 413 or 429 with `Retry-After` | [`snooze`](Failure::snooze) for that time, from a second to a day | The call was throttled. |
/// | 401, any other 429 | [`unavailable`](Failure::unavailable) | The call had no effect, and the message is not at fault. |
/// | 503 | The same, but a [step](einmal::Steps::run) stays in doubt | A proxy also sends it after the effect. |
/// | any other, including 500, 502 and 504 | [`retry`](Failure::retry) | The call may have had its effect. |
///
/// The `Retry-After` of a 503 is not used, because a snooze would hide the outage from the health and the alerts.
///
/// # Examples
///
/// ```
/// use einmal_app::{Failure, check_status};
///
/// fn check(response: &http::Response<()>) -> Result<(), Failure> {
///     match response.status().as_u16() {
///         404 => Err(Failure::reject("the customer does not exist")),
///         _ => check_status(response.status(), response.headers()),
///     }
/// }
/// ```
#[doc(alias("error_for_status", "Retry-After"))]
pub fn check_status(status: StatusCode, headers: &HeaderMap) -> Result<(), Failure> {
    if status.is_success() {
        return Ok(());
    }
    let reason = format!("the API responded with {status}");
    // GitHub throttles with 403, and RFC 9110 makes a 413 with this header temporary.
    if let (403 | 413 | 429, Some(wait)) = (status.as_u16(), requested_wait(headers)) {
        return Err(Failure::snooze(wait).because(reason));
    }
    Err(match status.as_u16() {
        400 | 413 | 422 => Failure::reject(reason),
        401 | 429 => Failure::unavailable(reason),
        503 => Failure::unavailable_in_doubt(reason),
        // A proxy sends 502 or 504 even if the call has succeeded.
        _ => Failure::retry(reason),
    })
}

fn requested_wait(headers: &HeaderMap) -> Option<Duration> {
    let value = headers.get(RETRY_AFTER)?.to_str().ok()?;
    let wait = parse_retry_after(value, &SystemClock)?;
    Some(wait.clamp(MIN_WAIT, MAX_WAIT))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(status: u16, retry_after: Option<&str>) -> Result<(), Failure> {
        let mut headers = HeaderMap::new();
        if let Some(value) = retry_after {
            headers.insert(RETRY_AFTER, http::HeaderValue::from_str(value).unwrap());
        }
        check_status(StatusCode::from_u16(status).unwrap(), &headers)
    }

    /// Only `Debug` shows the kind of a failure.
    fn assert_fails(status: u16, retry_after: Option<&str>, expected: impl FnOnce(String) -> Failure) {
        let reason = format!("the API responded with {}", StatusCode::from_u16(status).unwrap());
        let failure = check(status, retry_after).unwrap_err();
        assert_eq!(format!("{failure:?}"), format!("{:?}", expected(reason)), "{retry_after:?}");
    }

    #[test]
    fn status_chooses_the_failure_whatever_wait_it_requests() {
        for retry_after in [None, Some("7")] {
            for status in [200, 201, 202, 204] {
                check(status, retry_after).unwrap();
            }
            for status in [400, 422] {
                assert_fails(status, retry_after, Failure::reject);
            }
            assert_fails(401, retry_after, Failure::unavailable);
            assert_fails(503, retry_after, Failure::unavailable_in_doubt);
            for status in [302, 304, 404, 408, 409, 500, 502, 504] {
                assert_fails(status, retry_after, Failure::retry);
            }
        }
    }

    #[test]
    fn throttled_call_snoozes_for_the_requested_wait_within_limits() {
        for (value, wait) in [
            ("7", Duration::from_secs(7)),
            ("30.0", Duration::from_secs(30)),
            ("2.5", Duration::from_millis(2500)),
            ("99999999999999999999999.0", MAX_WAIT),
            ("0", MIN_WAIT),
            ("18446744073709551615", MAX_WAIT),
            ("Sun, 06 Nov 1994 08:49:37 GMT", MIN_WAIT),
            ("Fri, 31 Dec 9999 23:59:59 GMT", MAX_WAIT),
        ] {
            for status in [403, 413, 429] {
                assert_fails(status, Some(value), |reason| Failure::snooze(wait).because(reason));
            }
        }
    }

    #[test]
    fn throttled_call_without_a_usable_wait_backs_off() {
        for retry_after in [None, Some(""), Some("soon"), Some("-1"), Some("inf"), Some("1.2.3")] {
            assert_fails(429, retry_after, Failure::unavailable);
            assert_fails(403, retry_after, Failure::retry);
            assert_fails(413, retry_after, Failure::reject);
        }
    }
}
