//! Logs a repeated cause once a minute, with the number of lines that were left out.

use std::collections::HashMap;
use std::fmt::Display;
use std::panic::Location;
use std::sync::{Arc, LazyLock, Mutex, PoisonError};
use std::time::Duration;

use crate::clock::{Clock, SystemClock};

const INTERVAL: Duration = Duration::from_secs(60);
/// Further causes of one log statement count as a single cause, in case their texts differ for each message.
const MAX_CAUSES: usize = 32;
/// These begin the details that differ between two occurrences of a cause: a store error's key, and librdkafka's timing.
const DETAILS: [&str; 2] = [" (at ", " (after "];

/// The causes that each log statement of a component has reported.
#[derive(Debug)]
pub struct Repeats {
    clock: Arc<dyn Clock>,
    statements: Mutex<HashMap<&'static Location<'static>, HashMap<String, Cause>>>,
}

#[derive(Debug, Default)]
struct Cause {
    quiet_until: Duration,
    suppressed: u64,
}

impl Repeats {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Self {
        Self { clock, statements: Mutex::default() }
    }

    /// Returns the instance for code that belongs to no flow.
    #[must_use]
    pub fn global() -> &'static Self {
        static GLOBAL: LazyLock<Repeats> = LazyLock::new(|| Repeats::new(Arc::new(SystemClock)));
        &GLOBAL
    }

    /// Counts an occurrence. If it is to be logged, returns how many were suppressed since the previous line.
    #[track_caller]
    pub fn record(&self, cause: &dyn Display) -> Option<u64> {
        let now = self.clock.monotonic();
        let mut text = cause.to_string();
        text.truncate(DETAILS.iter().filter_map(|start| text.find(start)).min().unwrap_or(usize::MAX));
        let mut statements = self.statements.lock().unwrap_or_else(PoisonError::into_inner);
        let causes = statements.entry(Location::caller()).or_default();
        if causes.len() >= MAX_CAUSES && !causes.contains_key(&text) {
            causes.retain(|text, cause| text.is_empty() || now < cause.quiet_until);
            if causes.len() >= MAX_CAUSES {
                text.clear();
            }
        }
        let cause = causes.entry(text).or_default();
        if now < cause.quiet_until {
            cause.suppressed += 1;
            return None;
        }
        cause.quiet_until = now + INTERVAL;
        Some(std::mem::take(&mut cause.suppressed))
    }
}

/// Logs an event at `$level`, or at the debug level if this statement has logged the same `$cause` within a minute.
#[doc(hidden)]
#[macro_export]
macro_rules! __private_log_repeated {
    ($level:ident, $cause:expr; $($event:tt)+) => {
        $crate::__private_log_repeated!($level, $crate::__private::Repeats::global(), $cause; $($event)+)
    };
    ($level:ident, $repeats:expr, $cause:expr; $($event:tt)+) => {{
        let suppressed = $repeats.record(&$cause);
        match suppressed {
            Some(count) => ::tracing::$level!(suppressed = (count > 0).then_some(count), $($event)+),
            None => ::tracing::debug!($($event)+),
        }
    }};
}
pub(crate) use __private_log_repeated as log_repeated;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn causes_that_differ_for_each_message_are_limited_too() {
        let repeats = Repeats::new(Arc::new(SystemClock));
        let logged = (0..1000).filter_map(|number| repeats.record(&number));
        assert_eq!(logged.count(), MAX_CAUSES + 1);
        let logged = (0..1000).filter_map(|key| repeats.record(&format_args!("timed out (at {key})")));
        assert_eq!(logged.count(), 1);
    }
}
