//! A filled job queue, which has already dropped the duplicates. The hand-written side has ten tasks, each of which
//! deletes a row of its share of a table and books it in one transaction.

use anyhow::Result;
use einmal_app::{Consumer, Job, Jobs, Service, handler};

use crate::NAME;
use crate::hand_written::{enqueue, work_off_queue};
use crate::input::Message;
use crate::run::{Run, Side};
use crate::with_einmal::{book, inbox, serve};

pub(super) async fn measure(run: &Run<'_>) -> Result<f64> {
    match run.side {
        Side::Einmal => {
            let store = inbox(run).await?;
            let jobs = Jobs::builder(store.clone(), NAME).build()?;
            fill(run, &jobs, run.is_ordered()).await?;
            run.measure(serve(Service::builder(store).consume(Consumer::jobs(&jobs), handler(book)))).await
        }
        Side::HandWritten => {
            fill_by_hand(run).await?;
            run.measure(work_off_queue(&run.pool)).await
        }
    }
}

pub(super) async fn fill(run: &Run<'_>, jobs: &Jobs, is_ordered: bool) -> Result<()> {
    let job = |Message { payment, payload }: &Message| {
        let job = Job::new(&payment.id, payload.clone());
        if is_ordered { job.ordering_key(payment.account.to_string()) } else { job }
    };
    for batch in run.messages.chunks(50) {
        for result in jobs.enqueue_all(batch.iter().map(job)).await? {
            result?;
        }
    }
    Ok(())
}

pub(super) async fn fill_by_hand(run: &Run<'_>) -> Result<()> {
    run.send_all(async |message: &Message| enqueue(&run.direct, &message.payment, &message.payload).await)
        .await
}
