//! The dead-letter hook of a consumer, and the extractor for its handler.

use einmal::__private::read_failed_message;
use einmal::jobs::{FailedMessage, Jobs};
use einmal::{Context, Failure};

use super::Consumer;
use crate::extract::FromContext;
use crate::source::Source;

/// # Acting on a dead letter
impl<K: Source> Consumer<K> {
    /// Stores one job in `jobs` for each dead letter of this consumer. The queue must be in the service's store. Its
    /// handler is an ordinary one, and takes a [`FailedMessage`].
    ///
    /// The job is stored before the dead letter is published, and no limit refuses it. Malformed and expired messages
    /// make a job too. A conflict or a late message makes none, because its ID may belong to a completed message,
    /// and neither does an operator's action, a backup, an imported dead letter or an old message that a rebuild reads.
    /// Nor does a message that RabbitMQ's client can't parse, or whose entry in the store can't be read. Malformed
    /// messages without an offset share one job if they have the same key and payload.
    ///
    /// The queue's consumer can have a hook of its own, but the service refuses hooks that form a cycle. On MQTT,
    /// `max_dead_letters` also limits the dead letters of the hook's queue.
    ///
    /// The handler may undo finished steps, which a redrive would skip. A redrive therefore leaves such a dead letter
    /// out, unless it [includes](einmal::operator::RedriveOptions::include_hooked) it.
    ///
    /// ```
    /// use einmal_app::extract::FailedMessage;
    /// use einmal_app::{Consumer, Jobs, MemoryStore, Service, handler};
    ///
    /// async fn import() {}
    ///
    /// async fn remove_rows(failed: FailedMessage) {
    ///     println!("removing the rows of {:?}", failed.id);
    /// }
    ///
    /// let store = MemoryStore::default();
    /// let imports = Jobs::builder(store.clone(), "imports").build()?;
    /// let failed_imports = Jobs::builder(store.clone(), "failed-imports").build()?;
    /// let service = Service::builder(store)
    ///     .consume(Consumer::jobs(&imports).on_dead_letter(&failed_imports), handler(import))
    ///     .consume(&failed_imports, handler(remove_rows));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[doc(alias("recoverer", "retries_exhausted", "compensate"))]
    pub fn on_dead_letter(mut self, jobs: &Jobs) -> Self {
        self.hook = Some(jobs.clone());
        self
    }
}

impl<S> FromContext<S> for FailedMessage {
    fn from_context(context: &Context, _: &S) -> Result<Self, Failure> {
        let problem = "the handler takes a `FailedMessage`, but this is not a job from `on_dead_letter`";
        read_failed_message(context.delivery()).ok_or_else(|| Failure::reject(problem))
    }
}
