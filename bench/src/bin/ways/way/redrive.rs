//! A redrive of rejected jobs, in no order. It has the highest rate limit, because the default of 100 a second would be
//! all that is measured, and its slow start is left out. The hand-written side works off a table of dead letters, as it
//! does for jobs.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result};
use einmal::operator::{Actor, Filter, Operator, RedriveOptions};
use einmal_app::{Consumer, Failure, Jobs, Json, Service, State, handler};
use sqlx::PgTransaction;

use super::jobs::{fill, fill_by_hand};
use crate::hand_written::work_off_queue;
use crate::input::Payment;
use crate::run::{POLL_INTERVAL, Run, Side};
use crate::with_einmal::{inbox, serve_with};
use crate::{NAME, effects};

const MAX_RATE: u32 = 10_000;
/// The number of messages that a redrive runs slowly at any rate limit.
const SLOW_START: usize = 23;

pub(super) async fn measure(run: &Run<'_>) -> Result<f64> {
    let program = Box::pin(async {
        match run.side {
            Side::Einmal => with_einmal(run).await,
            Side::HandWritten => {
                fill_by_hand(run).await?;
                work_off_queue(&run.pool).await
            }
        }
    });
    let booked = run.wait_for_effects(program, async || effects::read(&run.direct).await).await?;
    let booked = booked.get(SLOW_START..).context("there are too few messages")?;
    effects::rate(booked, booked)
}

async fn with_einmal(run: &Run<'_>) -> Result<()> {
    let (store, is_fixed) = (inbox(run).await?, Arc::new(AtomicBool::new(false)));
    let (jobs, operator) = (Jobs::builder(store.clone(), NAME).build()?, Operator::new(store.clone()));
    fill(run, &jobs, false).await?;
    let book = handler(book_if_fixed).with_state(Arc::clone(&is_fixed));
    let service = Service::builder(store).consume(Consumer::jobs(&jobs), book);
    serve_with(service, async |_| fix_and_redrive(&operator, run.expected.len(), &is_fixed).await).await
}

/// Waits for `count` dead letters, and redrives them.
async fn fix_and_redrive(operator: &Operator, count: usize, is_fixed: &AtomicBool) -> Result<()> {
    let selection = loop {
        let selection = operator.select(&Filter::default()).await?;
        if selection.len() >= count {
            break selection;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    is_fixed.store(true, Ordering::Relaxed);
    let options = RedriveOptions { rate: MAX_RATE, ..RedriveOptions::default() };
    operator.redrive(&selection, &options, &Actor::new("benchmark", "the handler is fixed")).await?;
    Ok(())
}

async fn book_if_fixed(
    Json(payment): Json<Payment>,
    State(is_fixed): State<Arc<AtomicBool>>,
    tx: &mut PgTransaction<'static>,
) -> Result<(), Failure> {
    if !is_fixed.load(Ordering::Relaxed) {
        return Err(Failure::reject("the handler is not fixed yet"));
    }
    Ok(effects::book(tx, payment.number).await?)
}
