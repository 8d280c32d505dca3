//! Failed messages and held keys wait in a Redis with `appendfsync everysec`, which is its default.

use std::sync::Arc;

use einmal::operator::{Actor, Filter, Operator, RedriveOptions};
use einmal_services::wait::until_async;

use super::on_brokers;
use super::rig::{Broker, Fault, Kind, Ledger, Setup};
use crate::common::{Running, TIMEOUT};
use crate::retries::{redis_with_everysec, waiting};

on_brokers!(bad_messages_delay_only_their_keys_on_redis_with_everysec);
async fn bad_messages_delay_only_their_keys_on_redis_with_everysec(kind: Kind) {
    let Some(broker) = Broker::start(kind, 1).await else { return };
    let Some((_server, store)) = redis_with_everysec().await else { return };
    let ledger = Ledger::with([(0, Fault::Fails), (1, Fault::IsRejected)]);
    broker.publish(0..6, 3).await;
    let running = Running::start(broker.service(&ledger, Setup::default())(Arc::new(store.clone())));
    ledger.until_done(2).await;
    until_async("a retry, a placeholder and their followers", TIMEOUT, async || waiting(&store).await == 4)
        .await;
    assert_eq!(ledger.done(), [2, 5]);

    ledger.repair();
    let operator = Operator::new(store);
    let all = operator.select(&Filter::default()).await.unwrap();
    operator.redrive(&all, &RedriveOptions::default(), &Actor::new("operator", "")).await.unwrap();
    ledger.until_done(6).await;
    running.stop().await.unwrap();
    ledger.assert_in_order(6, 3);
}
