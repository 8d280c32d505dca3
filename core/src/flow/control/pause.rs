//! [`PauseSwitch`], which pauses and resumes workers from code.

use tokio::sync::watch;

/// Pauses and resumes every worker that was [built with it](crate::worker::WorkerBuilder::pause_switch). Clones
/// control the same workers.
///
/// A paused worker starts no handler, and lets running handlers finish. It stays ready, keeps its Kafka partitions,
/// and can shut down as usual. Its health is degraded, so that a forgotten pause is noticed.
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

    pub(super) async fn resumed(&self) {
        // This can't fail, because `self` is a sender.
        let _ = self.0.subscribe().wait_for(|is_paused| !is_paused).await;
    }
}
