//! The counterpart of [`ObservedSource`](crate::log_broker::ObservedSource) for NATS and SQS.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use einmal::worker::pull::{Backlog, EntryResults, PullClient, PullError, Pulled, Receipt, Subscription};
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

use crate::kill_points::{KillPoint, Killer};
use crate::log_broker::number_of;
use crate::worker_files::{Lines, WorkerDir};

/// Wraps `client` to log each acknowledged delivery, and to add kill points before and after the acknowledgement.
///
/// # Errors
/// If the log of settled deliveries can't be opened.
pub fn observe(
    client: Arc<dyn PullClient>,
    dir: &WorkerDir,
    killer: Arc<Killer>,
) -> anyhow::Result<Arc<dyn PullClient>> {
    let settled = Lines::append_to(&dir.settled())?;
    Ok(Arc::new(ObservedClient { client, numbers: Mutex::default(), settled, killer }))
}

struct ObservedClient {
    client: Arc<dyn PullClient>,
    numbers: Mutex<HashMap<Receipt, usize>>,
    settled: Lines,
    killer: Arc<Killer>,
}

#[async_trait]
impl PullClient for ObservedClient {
    fn broker(&self) -> &'static str {
        self.client.broker()
    }

    fn queue(&self) -> &str {
        self.client.queue()
    }

    async fn subscribe(&self) -> Result<Subscription, PullError> {
        self.client.subscribe().await
    }

    async fn fetch(
        &self,
        max: usize,
        wait: Duration,
        stop: &CancellationToken,
    ) -> Result<Vec<Pulled>, PullError> {
        let batch = self.client.fetch(max, wait, stop).await?;
        self.numbers.lock().await.extend(
            batch
                .iter()
                .filter_map(|pulled| Some((Arc::clone(&pulled.receipt), number_of(&pulled.delivery)?))),
        );
        Ok(batch)
    }

    async fn extend(&self, receipts: &[Receipt], deadline: Duration) -> EntryResults {
        self.client.extend(receipts, deadline).await
    }

    async fn ack(&self, receipts: &[Receipt]) -> EntryResults {
        self.killer.pass(KillPoint::BeforeSettle);
        for receipt in receipts {
            if let Some(number) = self.numbers.lock().await.remove(receipt) {
                // If the write fails, the message looks unsettled.
                let _ = self.settled.push(&format!("{number} {}", std::process::id()));
            }
        }
        let results = self.client.ack(receipts).await;
        self.killer.pass(KillPoint::AfterSettle);
        results
    }

    async fn requeue(&self, entries: &[(Receipt, Duration)]) -> EntryResults {
        self.client.requeue(entries).await
    }

    async fn lag(&self) -> Result<Option<u64>, PullError> {
        self.client.lag().await
    }

    async fn backlog(&self) -> Result<Option<Backlog>, PullError> {
        self.client.backlog().await
    }

    async fn close(&self) {
        self.client.close().await;
    }
}
