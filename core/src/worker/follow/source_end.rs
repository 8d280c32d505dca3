//! What an adapter provides so that a job queue can follow its consumer.

use std::convert::Infallible;
use std::sync::Arc;

use async_trait::async_trait;

/// Samples the end of a consumer's source. Nothing is called unless a job queue follows the consumer.
///
/// An error is the text of its cause, without secrets or payloads. The caller applies a timeout, and repeats the call.
#[async_trait]
pub trait EndSampler: Send + Sync + 'static {
    /// Returns a point behind every message that had reached the source when this call began.
    async fn sample(&self) -> Result<Box<dyn SourceEnd>, String>;

    /// Does what the samples of other replicas need from this one, until it is dropped.
    async fn serve(&self) -> Infallible {
        std::future::pending().await
    }
}

/// The end that a source had at some time.
#[async_trait]
pub trait SourceEnd: Send + 'static {
    /// Returns whether every message before this point has been settled, by whichever replica. A message that has moved
    /// into the store is settled. When in doubt, the result is `false` or an error.
    async fn is_passed(&mut self) -> Result<bool, String>;

    /// Returns the [sources](crate::Position::source) of those messages. It is called once they have been passed.
    fn sources(&self) -> Vec<Arc<str>>;
}
