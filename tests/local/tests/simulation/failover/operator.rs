//! An operator who redrives the dead letters whose cause is fixed, and archives those that can never run.

use std::convert::Infallible;
use std::sync::Arc;

use einmal::__private::{on_server, reported_server};
use einmal::DedupStore;
use einmal::operator::{Actor, DeadLetterInfo, Filter, Operator, OperatorError, RedriveOptions};
use tokio::time::sleep;

use super::Run;
use super::exemptions::{self, Exemption};
use super::store::Store;
use super::traffic::{DESTINATION, Flaw};
use crate::checks::id_of;

pub(super) async fn attend(run: &Arc<Run>) -> Infallible {
    let store = Store::connect(run);
    let operator = Operator::new(store.clone()).with_clock(store.clock.clone());
    loop {
        sleep(run.millis(0..8000)).await;
        // A selection names rows by number, so only the advance of the sequence makes it safe across a failover.
        let server = store.local_state().and_then(reported_server).filter(|_| !run.setup.may_advance_numbers);
        if let Err(error) = on_server(server, attend_once(run, &operator)).await {
            run.log(format_args!("the operator fails: {error}"));
        }
    }
}

fn is_parked(dead_letter: &DeadLetterInfo) -> bool {
    dead_letter.error.as_ref().is_some_and(|error| error.contains("must not repeat"))
}

async fn attend_once(run: &Run, operator: &Operator) -> Result<(), OperatorError> {
    let (filter, actor) = (Filter::default(), Actor::new("operator", ""));
    let (mut to_archive, mut to_redrive) = (Vec::new(), Vec::new());
    for dead_letter in operator.dead_letters(&filter, usize::MAX).await? {
        if dead_letter.queue == DESTINATION {
            to_redrive.push(dead_letter.id);
            continue;
        }
        let item = run.item(id_of(dead_letter.key.as_ref().unwrap()));
        run.log(format_args!(
            "m{} is a dead letter: {} {:?}",
            item.id, dead_letter.reason, dead_letter.error
        ));
        match item.flaw_at(run.now()) {
            flaw if flaw == Some(Flaw::IsInvalid) || is_parked(&dead_letter) => {
                exemptions::grant(run, item.id, Exemption::Archived);
                to_archive.push(dead_letter.id);
            }
            Some(Flaw::IsRejected) => {}
            _ => to_redrive.push(dead_letter.id),
        }
    }
    if !to_redrive.is_empty() {
        let selection = operator.select_ids(&filter, &to_redrive).await?;
        run.log(format_args!("the operator redrives {}", to_redrive.len()));
        operator.redrive(&selection, &RedriveOptions::default(), &actor).await?;
    }
    if !to_archive.is_empty() {
        let selection = operator.select_ids(&filter, &to_archive).await?;
        // The command waits for a confirmation.
        run.take_time(20_000).await;
        run.log(format_args!("the operator archives {}", to_archive.len()));
        operator.archive(&selection, &actor).await?;
    }
    Ok(())
}
