//! Writes the verdicts of a pool's entries in order. Those that arrive during one call to the store share the next.

use std::sync::Arc;

use tokio::sync::oneshot;

use super::{InFlightEntries, MAX_BATCH, lock};
use crate::process_state::server::ServerId;
use crate::store::queue::{EntryLocation, Verdict};
use crate::task;

#[derive(Default)]
pub(super) struct Verdicts {
    pending: Vec<Pending>,
    has_writer: bool,
}

struct Pending {
    verdict: (EntryLocation, Verdict),
    server: Option<ServerId>,
    applied: oneshot::Sender<()>,
}

impl InFlightEntries {
    /// Starts to apply `verdict`. The receiver gets a value if `server` responds.
    pub(super) fn finish(
        self: &Arc<Self>,
        verdict: (EntryLocation, Verdict),
        server: Option<ServerId>,
    ) -> oneshot::Receiver<()> {
        let (applied, receiver) = oneshot::channel();
        let pending = Pending { verdict, server, applied };
        let mut verdicts = lock(&self.verdicts);
        verdicts.pending.push(pending);
        if !std::mem::replace(&mut verdicts.has_writer, true) {
            task::spawn(Arc::clone(self).write_pending());
        }
        receiver
    }

    async fn write_pending(self: Arc<Self>) {
        loop {
            let batch = {
                let Verdicts { pending, has_writer } = &mut *lock(&self.verdicts);
                let Some(server) = pending.first().map(|first| first.server) else {
                    *has_writer = false;
                    return;
                };
                let len = pending.iter().take(MAX_BATCH).take_while(|next| next.server == server).count();
                pending.drain(..len).collect()
            };
            self.write(batch).await;
        }
    }

    /// All verdicts of `batch` are for one server.
    async fn write(&self, batch: Vec<Pending>) {
        let server = batch.first().and_then(|first| first.server);
        let (verdicts, senders): (_, Vec<_>) =
            batch.into_iter().map(|next| (next.verdict, next.applied)).unzip();
        let Self { store, local, queue, finish_error, .. } = self;
        let finish = async { store.queue_store()?.finish_pooled(queue, verdicts).await };
        match local.while_on(server, store.call(finish)).await {
            Some(Ok(())) => senders.into_iter().for_each(|sender| _ = sender.send(())),
            Some(Err(error)) => *lock(finish_error) = Some((store.clock.monotonic(), error)),
            None => {}
        }
    }
}
