//! Extracts the ordering key of an accepted event.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};

use einmal::__private::{form_field, string_or_number, value_at};
use einmal::worker::Lanes;
use einmal::{Delivery, InvalidSetting};

use super::json_from_form;
use crate::webhook::providers::ids::is_pointer;

type KeyFn = dyn Fn(&Delivery) -> Option<String> + Send + Sync;

pub(super) enum OrderingKey {
    Pointer { pointer: String, has_warned: AtomicBool },
    Function(Box<KeyFn>),
}

/// Refuses settings for the order that would have no effect. `Lanes::Partition` passes, because it is what a
/// `WorkerConfig` has if its lanes are not set.
pub(super) fn check(keys: &[OrderingKey], lanes: Lanes) -> Result<(), InvalidSetting> {
    match (keys, lanes) {
        ([_, _, ..], _) => {
            let problem = "would be discarded by a later call of `ordering_key` or `ordering_key_at`: remove one call. \
                Removing the earlier one keeps the current order";
            Err(InvalidSetting::new("ordering_key", problem))
        }
        ([], Lanes::Key) | ([_], Lanes::None) => {
            let problem = "has no effect on webhooks, which are ordered only by `ordering_key` or `ordering_key_at` in \
                accept mode: remove it from `worker`";
            Err(InvalidSetting::new("lanes", problem))
        }
        _ => keys.iter().try_for_each(OrderingKey::check),
    }
}

impl OrderingKey {
    pub(super) fn is_at(&self, other: &str) -> bool {
        matches!(self, Self::Pointer { pointer, .. } if pointer == other)
    }

    /// Rejects a pointer that would silently match nothing, such as `data.object.id`.
    fn check(&self) -> Result<(), InvalidSetting> {
        let Self::Pointer { pointer, .. } = self else { return Ok(()) };
        if is_pointer(pointer) {
            return Ok(());
        }
        let problem = format!("must be a JSON pointer such as `/data/object/id`, not {pointer:?}");
        Err(InvalidSetting::new("ordering_key_at", problem))
    }

    pub(super) fn extract(&self, event: &Delivery) -> Option<String> {
        let endpoint = event.position();
        match self {
            // Refusing the event would lose it, because every redelivery would panic too.
            Self::Function(key) => catch_unwind(AssertUnwindSafe(|| key(event))).unwrap_or_else(|_| {
                tracing::error!(%endpoint, "the `ordering_key` function panicked, so an event runs in no particular order");
                None
            }),
            Self::Pointer { pointer, has_warned } => {
                let json = json_from_form(event).or_else(|| event.payload().cloned()).unwrap_or_default();
                let decoded = || value_at(event.event()?.data()?, pointer);
                let key = decoded().or_else(|| value_at(&json, pointer)).and_then(string_or_number);
                let key = key.or_else(|| form_field(event.data()?, pointer));
                if key.is_none() && !has_warned.swap(true, Ordering::Relaxed) {
                    tracing::warn!(%endpoint, pointer, "an event has no string or number at `ordering_key_at`; such events run in no particular order");
                }
                key
            }
        }
    }
}

impl fmt::Debug for OrderingKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pointer { pointer, .. } => write!(f, "Pointer({pointer:?})"),
            Self::Function(_) => f.write_str("Function"),
        }
    }
}
