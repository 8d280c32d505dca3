//! Writes the verdicts of a pool's entries in order. Those that arrive during one call to the store share the next.

use std::sync::Arc;

use tokio::sync::oneshot;

use super::{InFlightEntries, MAX_BATCH, lock};
use crate::store::queue::{EntryLocation, Verdict};
use crate::task;

#[derive(Default)]
pub(super) struct Verdicts {
    pending: Vec<((EntryLocation, Verdict), oneshot::Sender<()>)>,
    has_writer: bool,
}

impl InFlightEntries {
    /// Starts to apply `verdict`. The receiver gets a value if the store responds. If the entry is not from the pool, and
    /// another worker holds its shard by now, it is left to that worker.
    pub(super) fn finish(
        self: &Arc<Self>,
        verdict: (EntryLocation, Verdict),
        is_pooled: bool,
    ) -> oneshot::Receiver<()> {
        let this = Arc::clone(self);
        let (sender, receiver) = oneshot::channel();
        if !is_pooled {
            task::spawn(async move { this.write(vec![verdict], vec![sender], false).await });
            return receiver;
        }
        let mut verdicts = lock(&self.verdicts);
        verdicts.pending.push((verdict, sender));
        if !std::mem::replace(&mut verdicts.has_writer, true) {
            task::spawn(this.write_pending());
        }
        receiver
    }

    async fn write_pending(self: Arc<Self>) {
        loop {
            let (verdicts, senders) = {
                let Verdicts { pending, has_writer } = &mut *lock(&self.verdicts);
                if pending.is_empty() {
                    *has_writer = false;
                    return;
                }
                pending.drain(..pending.len().min(MAX_BATCH)).unzip()
            };
            self.write(verdicts, senders, true).await;
        }
    }

    async fn write(
        &self,
        verdicts: Vec<(EntryLocation, Verdict)>,
        senders: Vec<oneshot::Sender<()>>,
        is_pooled: bool,
    ) {
        let Self { store, queue, finish_error, .. } = self;
        let finish = async {
            match is_pooled {
                true => store.queue_store()?.finish_pooled(queue, verdicts).await,
                false => store.queue_store()?.finish(queue, verdicts).await.map(drop),
            }
        };
        match store.call(finish).await {
            Ok(()) => senders.into_iter().for_each(|sender| _ = sender.send(())),
            Err(error) => *lock(finish_error) = Some((store.clock.monotonic(), error)),
        }
    }
}
