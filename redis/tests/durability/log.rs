//! Captures the warnings and errors that a test's thread logs.

use std::cell::RefCell;
use std::fmt::Debug;

use tracing::field::Field;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

thread_local! {
    static LINES: RefCell<String> = const { RefCell::new(String::new()) };
}

pub(crate) fn listen() {
    // This succeeds only for the first test in the process.
    let _ = tracing::subscriber::set_global_default(Listener);
    take_lines();
}

/// Returns the lines that were logged since the last call.
pub(crate) fn take_lines() -> String {
    LINES.take()
}

struct Listener;

impl Subscriber for Listener {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() <= Level::WARN
    }

    fn event(&self, event: &Event<'_>) {
        let level = event.metadata().level();
        event.record(&mut |_: &Field, value: &dyn Debug| {
            LINES.with_borrow_mut(|lines| lines.push_str(&format!("{level} {value:?}\n")));
        });
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}
