//! Samples the end of one followed consumer's source while jobs are due, and records when the consumer passes it.
//!
//! Samples overlap, so that a job waits for the consumer's lag only once.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;

use super::passes::{Pass, Passes};
use super::{Followed, SourceEnd};
use crate::clock::{Clock, timeout};
use crate::flow::rewind_state::RewindState;

const MIN_SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// The interval is at least the lag divided by this, so that the open samples of a week are a few hundred.
const SAMPLES_PER_LAG: u32 = 16;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// If the worker has seen no waiting job for this long, the jobs have been cancelled or have run elsewhere.
const DEMAND_LIFETIME: Duration = Duration::from_secs(5);

pub(super) struct Sampler {
    pub(super) name: String,
    pub(super) consumer: Followed,
    clock: Arc<dyn Clock>,
    state: Mutex<State>,
    demanded: Notify,
}

#[derive(Default)]
struct State {
    passes: Passes,
    /// The topics or queues of the last pass.
    sources: Vec<Arc<str>>,
    demand: Option<Demand>,
    /// Since when the oldest open sample has been tried.
    open_since: Option<Duration>,
    error: Option<String>,
}

/// The jobs that no pass covered when the worker last saw them.
#[derive(Clone, Copy)]
struct Demand {
    latest_due_at: Duration,
    ends_at: Duration,
}

/// Why jobs wait for a consumer's source.
pub(super) struct Backlog {
    pub(super) waited: Duration,
    pub(super) error: Option<String>,
}

struct Sample {
    sampled_at: Duration,
    end: Box<dyn SourceEnd>,
}

impl Sampler {
    pub(super) fn new(name: String, consumer: Followed, clock: Arc<dyn Clock>) -> Self {
        Self { name, consumer, clock, state: Mutex::default(), demanded: Notify::new() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the pass that covers a job that was due by `due_at`.
    pub(super) fn pass_for(&self, due_at: Duration) -> Option<Pass> {
        // The offsets that an earlier sample has seen may belong to messages that a failover has lost.
        let RewindState::Steady { since, .. } = *self.consumer.flow.rewind_state() else { return None };
        self.state().passes.covering(due_at.max(since))
    }

    /// Asks for such a pass, for a job that this worker expects to see again within `unseen_for`.
    pub(super) fn request_pass(&self, due_at: Duration, unseen_for: Duration) {
        let mut demand =
            Demand { latest_due_at: due_at, ends_at: self.clock.monotonic() + unseen_for + DEMAND_LIFETIME };
        if let Some(earlier) = self.demand() {
            demand.latest_due_at = demand.latest_due_at.max(earlier.latest_due_at);
            demand.ends_at = demand.ends_at.max(earlier.ends_at);
        }
        self.state().demand = Some(demand);
        self.demanded.notify_one();
    }

    pub(super) fn sources(&self) -> Vec<Arc<str>> {
        self.state().sources.clone()
    }

    /// Returns `None` unless due jobs wait for the source now.
    pub(super) fn backlog(&self) -> Option<Backlog> {
        let is_needed = self.needs_pass();
        let state = self.state();
        let waited = self.clock.monotonic().saturating_sub(state.open_since?);
        is_needed.then(|| Backlog { waited, error: state.error.clone() })
    }

    fn demand(&self) -> Option<Demand> {
        self.state().demand.filter(|demand| self.clock.monotonic() < demand.ends_at)
    }

    fn needs_pass(&self) -> bool {
        self.demand().is_some_and(|demand| self.pass_for(demand.latest_due_at).is_none())
    }

    /// Runs until it is dropped, and notifies `passed` of each pass.
    pub(super) async fn run(&self, passed: &Notify) -> Infallible {
        tokio::select! {
            biased;
            never = self.consumer.sampler.serve() => never,
            never = self.sample_on_demand(passed) => never,
        }
    }

    async fn sample_on_demand(&self, passed: &Notify) -> Infallible {
        let mut open = VecDeque::new();
        let mut next_sample_at = Duration::ZERO;
        loop {
            if self.demand().is_none() || (open.is_empty() && !self.needs_pass()) {
                open.clear();
                self.state().open_since = None;
                self.demanded.notified().await;
                continue;
            }
            let now = self.clock.monotonic();
            let lag = now.saturating_sub(*self.state().open_since.get_or_insert(now));
            let pace = lag / SAMPLES_PER_LAG;
            let mut error = None;
            if self.needs_pass() && (now >= next_sample_at || (open.is_empty() && lag >= MIN_SAMPLE_INTERVAL))
            {
                next_sample_at = now + pace.max(MIN_SAMPLE_INTERVAL);
                match self.call(self.consumer.sampler.sample()).await {
                    Ok(end) => open.push_back(Sample { sampled_at: now, end }),
                    Err(cause) => error = Some(cause),
                }
            }
            let result = self.record_passes(&mut open, passed).await;
            self.state().error = result.err().or(error);
            if self.state().open_since.is_none() {
                // The consumer has caught up, so the interval of its former lag no longer applies.
                next_sample_at = next_sample_at.min(now + MIN_SAMPLE_INTERVAL);
            }
            self.clock.sleep(pace.clamp(POLL_INTERVAL, MAX_POLL_INTERVAL)).await;
        }
    }

    async fn record_passes(&self, open: &mut VecDeque<Sample>, passed: &Notify) -> Result<(), String> {
        while let Some(Sample { sampled_at, end }) = open.front_mut()
            && self.call(end.is_passed()).await?
        {
            let pass = Pass { sampled_at: *sampled_at, passed_at: self.clock.monotonic() };
            let sources = end.sources();
            open.pop_front();
            let mut state = self.state();
            state.passes.push(pass);
            state.sources = sources;
            state.open_since = open.front().map(|next| next.sampled_at);
            passed.notify_one();
        }
        Ok(())
    }

    async fn call<T>(&self, call: impl Future<Output = Result<T, String>>) -> Result<T, String> {
        let limit = self.consumer.call_timeout();
        timeout(&*self.clock, limit, call)
            .await
            .unwrap_or_else(|| Err(format!("no response within {limit:?}")))
    }
}
