//! [`PauseSwitch`], which pauses and resumes workers from code, and its combination with an operator's pause.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::Notify;

/// Pauses and resumes every worker that was [built with it](crate::worker::WorkerBuilder::pause_switch). Clones
/// control the same workers.
///
/// A paused worker starts no handler, and lets running handlers finish. It stays ready, keeps its Kafka partitions,
/// and can shut down as usual. Its health is degraded, so that a forgotten pause is noticed.
///
/// The switch is independent of an [operator's pause](crate::operator::Operator::pause): either one holds the worker.
///
/// When a pause lasts for a quarter of RabbitMQ's consumer timeout, the consumer requeues its messages and unsubscribes
/// until you resume it. It stays subscribed if the queue could otherwise lose messages through auto-delete,
/// `x-expires`, or a message TTL without a dead-letter exchange.
///
/// # Examples
///
/// ```
/// use einmal::MemoryStore;
/// use einmal::jobs::Jobs;
/// use einmal::worker::PauseSwitch;
///
/// let switch = PauseSwitch::default();
/// let jobs = Jobs::builder(MemoryStore::default(), "emails").build()?;
/// let builder = jobs.worker().pause_switch(switch.clone());
///
/// switch.pause(); // For example, during database maintenance.
/// assert!(switch.is_paused());
/// switch.resume();
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, Default)]
pub struct PauseSwitch(Arc<Flag>);

/// Unlike a `watch` channel, this wakes its waiters in order, which keeps the simulation reproducible.
#[derive(Debug, Default)]
struct Flag {
    is_paused: AtomicBool,
    resumed: Notify,
}

impl Flag {
    fn get(&self) -> bool {
        self.is_paused.load(Ordering::Acquire)
    }

    fn set(&self, is_paused: bool) {
        if self.is_paused.swap(is_paused, Ordering::AcqRel) && !is_paused {
            self.resumed.notify_waiters();
        }
    }

    async fn resumed(&self) {
        let resumed = self.resumed.notified();
        if self.get() {
            resumed.await;
        }
    }
}

impl PauseSwitch {
    /// Stops new handlers from starting.
    pub fn pause(&self) {
        self.0.set(true);
    }

    /// Lets handlers start again.
    pub fn resume(&self) {
        self.0.set(false);
    }

    /// Returns whether the workers are paused.
    #[must_use]
    pub fn is_paused(&self) -> bool {
        self.0.get()
    }
}

/// The two independent reasons for which a worker is paused.
#[derive(Debug)]
pub(crate) struct PauseState {
    switch: Option<PauseSwitch>,
    by_operator: Flag,
}

impl PauseState {
    pub(crate) fn new(switch: Option<PauseSwitch>) -> Self {
        Self { switch, by_operator: Flag::default() }
    }

    pub(crate) fn by_program(&self) -> bool {
        self.switch.as_ref().is_some_and(PauseSwitch::is_paused)
    }

    pub(crate) fn by_operator(&self) -> bool {
        self.by_operator.get()
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.by_operator() || self.by_program()
    }

    pub(crate) fn set_by_operator(&self, is_paused: bool) {
        self.by_operator.set(is_paused);
    }

    pub(crate) async fn resumed(&self) {
        while self.is_paused() {
            self.by_operator.resumed().await;
            if let Some(switch) = &self.switch {
                switch.0.resumed().await;
            }
        }
    }
}
