//! The long suite, in which chaos tests run for longer and scenarios are repeated more often.

/// Selects the long suite if it is `1`. `cargo xtask test --long` sets it.
pub const LONG_SUITE_VARIABLE: &str = "EINMAL_LONG_SUITE";

/// Returns whether the tests run as the long suite.
#[must_use]
pub fn is_long_suite() -> bool {
    std::env::var_os(LONG_SUITE_VARIABLE).is_some_and(|value| value == "1")
}

/// Returns a test's size: `long` in the long suite, and otherwise `short`.
pub fn short_or_long<T>(short: T, long: T) -> T {
    if is_long_suite() { long } else { short }
}
