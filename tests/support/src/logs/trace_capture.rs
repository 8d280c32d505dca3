//! Captures the `tracing` events and spans of a test, so that it can assert on them.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex};

use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::Interest;
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::layer::{Context, SubscriberExt};
use tracing_subscriber::registry::LookupSpan;

pub type Fields = BTreeMap<String, String>;

/// The captured spans and events. Each event includes the fields of its enclosing spans.
#[derive(Clone, Debug, Default)]
pub struct TraceCapture {
    pub events: Arc<Mutex<Vec<Fields>>>,
    pub spans: Arc<Mutex<Vec<(&'static str, Fields)>>>,
    /// The fields that were recorded in an attempt's span after its creation.
    pub recorded: Arc<Mutex<Fields>>,
    lines: Arc<Mutex<String>>,
    /// Events and spans that are less severe than this level are filtered out.
    min_level: Arc<Mutex<Option<Level>>>,
}

thread_local! {
    /// Each test has a thread of its own, and all of its tasks run there.
    static CAPTURE: TraceCapture = TraceCapture::default();
}

/// The single layer for the whole process. Subscribers that are set and unset on several threads would miss events.
struct CaptureLayer;

struct Visitor<'a>(&'a mut Fields);

impl Visit for Visitor<'_> {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.0.insert(field.name().to_owned(), format!("{value:?}"));
    }
    fn record_str(&mut self, field: &Field, value: &str) {
        self.0.insert(field.name().to_owned(), value.to_owned());
    }
}

impl<S: Subscriber + for<'a> LookupSpan<'a>> tracing_subscriber::Layer<S> for CaptureLayer {
    fn register_callsite(&self, _: &'static Metadata<'static>) -> Interest {
        // Each test has its own level filter, so `tracing` must not cache the result of `enabled`.
        Interest::sometimes()
    }

    fn enabled(&self, metadata: &Metadata<'_>, _: Context<'_, S>) -> bool {
        CAPTURE.with(|capture| {
            capture.min_level.lock().unwrap().is_none_or(|min_level| *metadata.level() <= min_level)
        })
    }

    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        let mut fields = Fields::new();
        attributes.record(&mut Visitor(&mut fields));
        let span = (attributes.metadata().name(), fields.clone());
        CAPTURE.with(|capture| capture.spans.lock().unwrap().push(span));
        context.span(id).unwrap().extensions_mut().insert(fields);
    }

    fn on_record(&self, id: &Id, values: &Record<'_>, context: Context<'_, S>) {
        if context.span(id).unwrap().name() != "einmal.attempt" {
            return;
        }
        CAPTURE.with(|capture| values.record(&mut Visitor(&mut capture.recorded.lock().unwrap())));
    }

    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        let mut fields = Fields::new();
        for span in context.event_scope(event).into_iter().flatten() {
            fields.extend(span.extensions().get::<Fields>().cloned().unwrap_or_default());
        }
        event.record(&mut Visitor(&mut fields));
        event.record(&mut |_: &Field, value: &dyn fmt::Debug| {
            let line = format!("{} {value:?}\n", event.metadata().level());
            CAPTURE.with(|capture| capture.lines.lock().unwrap().push_str(&line));
        });
        if event.metadata().target().starts_with("einmal") {
            CAPTURE.with(|capture| capture.events.lock().unwrap().push(fields));
        }
    }
}

/// Returns what this thread's [`TraceCapture`] has received since the last call. Each field of an event is one line,
/// which starts with the event's level.
pub fn take_lines() -> String {
    CAPTURE.with(|capture| std::mem::take(&mut *capture.lines.lock().unwrap()))
}

impl TraceCapture {
    pub fn start() -> Self {
        Self::start_at_level(Level::TRACE)
    }

    /// Starts a new capture on this thread, for events and spans that are at least as severe as `min_level`.
    pub fn start_at_level(min_level: Level) -> Self {
        static ONCE: std::sync::Once = std::sync::Once::new();
        ONCE.call_once(|| {
            let subscriber = tracing_subscriber::registry().with(CaptureLayer);
            tracing::subscriber::set_global_default(subscriber).unwrap();
        });
        CAPTURE.with(|capture| {
            capture.events.lock().unwrap().clear();
            capture.lines.lock().unwrap().clear();
            capture.recorded.lock().unwrap().clear();
            capture.spans.lock().unwrap().clear();
            *capture.min_level.lock().unwrap() = Some(min_level);
            capture.clone()
        })
    }

    /// Returns the event messages that contain `part`.
    pub fn messages(&self, part: &str) -> Vec<String> {
        let events = self.events.lock().unwrap();
        let messages = events.iter().filter_map(|event| event.get("message").cloned());
        messages.filter(|message| message.contains(part)).collect()
    }

    pub fn spans(&self, name: &str) -> Vec<Fields> {
        let spans = self.spans.lock().unwrap();
        spans.iter().filter(|(span, _)| *span == name).map(|(_, fields)| fields.clone()).collect()
    }
}
