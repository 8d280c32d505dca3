//! What the flow reports beside its steps: spans, the counters of `Observe`, and health issues.

pub(crate) mod ended_tx;
pub(super) mod observed;
pub(crate) mod rewind;
pub(super) mod span;
pub(super) mod unusable;

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};

use self::observed::Observer;
use self::rewind::RewindWatch;
use self::span::Spans;
use self::unusable::UnusableMessages;
use super::claim::takeovers::Takeovers;
use super::execution::expiry::ExpiredRuns;
use super::outcome::deferral::Outage;
use crate::clock::Clock;
use crate::metric::Metric;
use crate::names;
use crate::process_state::endpoints::Endpoint;

/// The state behind a flow's health issues, logs, metrics and spans.
#[derive(Debug)]
pub(crate) struct Reports {
    pub(crate) unusable: Arc<UnusableMessages>,
    /// Set for a webhook in `wait` mode, whose failures no worker reports.
    pub(crate) endpoint: OnceLock<Arc<Endpoint>>,
    pub(crate) rewind: RewindWatch,
    pub(crate) takeovers: Takeovers,
    pub(crate) observer: Observer,
    pub(crate) spans: Spans,
    pub(crate) outage: Outage,
    pub(crate) expired_runs: ExpiredRuns,
    /// Counts the runs of the handler.
    pub(crate) runs: Metric,
    /// The failed runs that no worker has added to its report yet.
    pub(crate) unreported_failures: AtomicU64,
    /// The number of messages that were dead-lettered because they had no attempt left.
    pub(crate) exhausted_messages: AtomicU64,
    pub(crate) handler_seconds: Metric,
}

impl Reports {
    pub(crate) fn new(scope_label: &Arc<str>, clock: &Arc<dyn Clock>, spans: Spans) -> Self {
        Self {
            unusable: Arc::new(UnusableMessages::new(Arc::clone(scope_label), Arc::clone(clock))),
            endpoint: OnceLock::new(),
            rewind: RewindWatch::new(clock.wall()),
            takeovers: Takeovers::default(),
            observer: Observer::new(scope_label),
            spans,
            outage: Outage::default(),
            expired_runs: ExpiredRuns::default(),
            runs: Metric::new(names::RUNS, scope_label),
            unreported_failures: AtomicU64::new(0),
            exhausted_messages: AtomicU64::new(0),
            handler_seconds: Metric::new(names::HANDLER_SECONDS, scope_label),
        }
    }
}
