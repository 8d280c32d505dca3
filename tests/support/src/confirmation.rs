//! Values of `EINMAL_ACCEPT`, for tests whose change of a deployment is deliberate.

use einmal::{Clock, SystemClock};

/// Returns the value that confirms the change `kind` of the scope or destination `name` today.
#[must_use]
pub fn confirmation(kind: &str, name: &str) -> String {
    confirmation_on(&SystemClock, kind, name)
}

/// Like [`confirmation`], with the date of `clock`.
#[must_use]
pub fn confirmation_on(clock: &dyn Clock, kind: &str, name: &str) -> String {
    let now = einmal::__private::format_utc(clock.wall());
    format!("{kind}:{name}:{}", now.split('T').next().unwrap_or_default())
}
