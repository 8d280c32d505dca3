//! By default, a dead letter holds its key if the program has asked for order.

mod backlog;

use std::sync::Arc;

use einmal::operator::{Actor, Filter, Operator, RedriveOptions};
use einmal_app::store;
use einmal_services::wait::until_async;

use super::on_brokers;
use super::rig::{Broker, Fault, Kind, Ledger, Setup};
use crate::common::{Running, TIMEOUT};
use crate::retries::waiting;

on_brokers!(redriven_message_runs_before_the_later_ones_of_its_key);
async fn redriven_message_runs_before_the_later_ones_of_its_key(kind: Kind) {
    let Some(broker) = Broker::start(kind, 1).await else { return };
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let store = store::sled(&folder).await.unwrap();
    let ledger = Ledger::with([(2, Fault::IsRejected)]);
    broker.publish(0..8, 2).await;
    let running = Running::start(broker.service(&ledger, Setup::default())(Arc::new(store.clone())));
    ledger.until_done(5).await;
    until_async("the placeholder and two followers", TIMEOUT, async || waiting(&store).await == 3).await;

    ledger.repair();
    let operator = Operator::new(store);
    let all = operator.select(&Filter::default()).await.unwrap();
    operator.redrive(&all, &RedriveOptions::default(), &Actor::new("operator", "")).await.unwrap();
    ledger.until_done(8).await;
    running.stop().await.unwrap();
    ledger.assert_in_order(8, 2);
}
