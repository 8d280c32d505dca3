//! [`PauseSwitch`], which pauses and resumes workers from code, and its combination with an operator's pause.

use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::{Notify, watch};

/// Pauses and resumes every worker that was [built with it](crate::worker::WorkerBuilder::pause_switch). Clones
/// control the same workers.
///
/// A paused worker starts no handler, and lets running handlers finish. It stays ready, keeps its Kafka partitions,
/// and can shut down as usual. Its health is degraded, so that a forgotten pause is noticed.
///
/// The switch is independent of an [operator's pause](crate::operator::Operator::pause): either one holds the worker.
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
pub struct PauseSwitch(watch::Sender<bool>);

impl PauseSwitch {
    /// Stops new handlers from starting. A message that is being claimed at this moment may still run.
    pub fn pause(&self) {
        self.0.send_replace(true);
    }

    /// Lets handlers start again.
    pub fn resume(&self) {
        self.0.send_replace(false);
    }

    /// Returns whether the workers are paused.
    #[must_use]
    pub fn is_paused(&self) -> bool {
        *self.0.borrow()
    }

    async fn resumed(&self) {
        // This can't fail, because `self` is a sender.
        let _ = self.0.subscribe().wait_for(|is_paused| !is_paused).await;
    }
}

/// The two independent reasons for which a worker is paused.
#[derive(Debug)]
pub(crate) struct PauseState {
    switch: Option<PauseSwitch>,
    /// Every worker reads this for every message, so it takes no lock.
    by_operator: AtomicBool,
    operator_resumed: Notify,
}

impl PauseState {
    pub(crate) fn new(switch: Option<PauseSwitch>) -> Self {
        Self { switch, by_operator: AtomicBool::new(false), operator_resumed: Notify::new() }
    }

    pub(crate) fn by_program(&self) -> bool {
        self.switch.as_ref().is_some_and(PauseSwitch::is_paused)
    }

    pub(crate) fn by_operator(&self) -> bool {
        self.by_operator.load(Ordering::Acquire)
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.by_operator() || self.by_program()
    }

    pub(crate) fn set_by_operator(&self, is_paused: bool) {
        if self.by_operator.swap(is_paused, Ordering::AcqRel) && !is_paused {
            self.operator_resumed.notify_waiters();
        }
    }

    pub(crate) async fn resumed(&self) {
        while self.is_paused() {
            let operator_resumed = self.operator_resumed.notified();
            if self.by_operator() {
                operator_resumed.await;
            } else if let Some(switch) = &self.switch {
                switch.resumed().await;
            }
        }
    }
}
