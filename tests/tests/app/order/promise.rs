//! The promise of `order_by_key()`, on every source and every persistent store: order holds, and a bad key delays only
//! itself. The consumers have no other setting than their ID's field. `guarantees.md` lists the exceptions.
//!
//! In each cell, the second message of several keys has a [`Trouble`]. A backlog of those keys follows, and behind it
//! the messages of healthy keys.

mod application;
mod inputs;
mod stores;

use std::sync::Arc;
use std::time::Duration;

use einmal::claim::Fence;
use einmal::operator::{Actor, Filter, Operator, RedriveOptions};
use einmal::store::queue::{EntryLocation, Shard, Verdict};
use einmal::{DedupStore, MessageId};
use einmal_app::{IntoHandler, Router, Service, Unknown};
use einmal_services::short_or_long;
use einmal_services::wait::until_async;

use self::application::{Application, Message, Trouble};
use self::inputs::{Input, SourceKind};
use self::stores::StoreKind;
use crate::common::TIMEOUT;
use crate::retries::waiting;

/// The keys without trouble, and the messages of each.
const HEALTHY: (usize, usize) = (3, 5);

/// Defines one test for each source. It runs on the stores that are named, and in the long suite on all.
macro_rules! cells {
    ($($name:ident: $source:ident on $($store:ident)+;)+) => {$(
        #[tokio::test]
        async fn $name() {
            for store in short_or_long(&[$(StoreKind::$store),+][..], &StoreKind::ALL) {
                println!("on {store:?}");
                Box::pin(stores::run(SourceKind::$source, *store)).await;
            }
        }
    )+};
}

cells! {
    kafka: Kafka on RedisEverysec Sqlx;
    rabbitmq: RabbitMq on Postgres;
    nats: Nats on Sled;
    sqs_fifo: SqsFifo on Postgres RedisAlways;
    mqtt: Mqtt on Fjall;
    own_loop: OwnLoop on RedisAlways;
    accepted_webhooks: Accept on Sled;
    jobs: Jobs on Postgres;
}

/// Returns the troubles that can occur in a cell.
fn troubles(source: SourceKind, store: StoreKind) -> Vec<Trouble> {
    let can_occur = |trouble: &Trouble| match trouble {
        Trouble::IsRejected | Trouble::Fails => true,
        // A job gets its ID from its producer.
        Trouble::HasNoId | Trouble::IsSkippedWithoutId => source != SourceKind::Jobs,
        // A FIFO message that meets a locked row stays at its broker, which is one of the exceptions.
        Trouble::MeetsLockedRow => store.has_row_locks() && source != SourceKind::SqsFifo,
    };
    Trouble::ALL.into_iter().filter(can_occur).collect()
}

/// Returns the messages in the order in which they are published.
fn messages(troubles: &[Trouble], backlog: usize) -> Vec<Message> {
    let troubled = (0..backlog).flat_map(|place| {
        let message = move |trouble: &Trouble| {
            Message::new(format!("{trouble:?}"), place, (place == 1).then_some(*trouble))
        };
        troubles.iter().map(message)
    });
    let (keys, len) = HEALTHY;
    let healthy =
        (0..keys * len).map(|index| Message::new(format!("Healthy{}", index % keys), index / keys, None));
    troubled.chain(healthy).collect()
}

/// Runs one cell. `unlock` ends the lock of [`Trouble::MeetsLockedRow`].
async fn assert_promise<S: DedupStore + Clone>(
    (source, kind): (SourceKind, StoreKind),
    store: S,
    application: &Arc<Application>,
    book: impl IntoHandler<S>,
    unlock: impl Future<Output = ()>,
) {
    let Some(mut input) = Input::start(source).await else { return };
    let router = Router::by_json_field("/type").route("entry", book).unknown(Unknown::Skip);
    let (service, running) =
        input.add_to(Service::builder(store.clone()), &store, router).start().await.unwrap();
    // Together, the backlogs exceed RabbitMQ's prefetch. A webhook's sender waits for each write.
    let messages = messages(&troubles(source, kind), if source == SourceKind::Accept { 5 } else { 100 });
    input.publish(&service, &messages).await;
    application.open();

    let operator = Operator::new(store.clone());
    let dead_letters = messages.iter().filter(|message| message.is_dead_lettered()).count();
    let unaffected = Vec::from_iter(messages.iter().filter(|message| !message.must_wait()));
    application.until_booked(&unaffected).await;
    until_async("the held keys", TIMEOUT, async || postpone_polls(&store).await == dead_letters).await;
    assert_eq!(operator.select(&Filter::default()).await.unwrap().len(), dead_letters);
    application.assert_booked(&unaffected);

    application.repair();
    unlock.await;
    redrive(&operator, "rejected", None).await;
    for message in messages.iter().filter(|message| message.trouble == Some(Trouble::HasNoId)) {
        redrive(&operator, "bad_id", Some(message.id())).await;
    }
    let all = Vec::from_iter(&messages);
    application.until_booked(&all).await;
    until_async("an empty store", TIMEOUT, async || waiting(&store).await == 0).await;
    running.run_until(async {}).await.unwrap();
    application.assert_booked(&all);
}

/// Delays the next check of each placeholder by an hour, so that only a wake can free its key. Returns their number.
async fn postpone_polls(store: &dyn DedupStore) -> usize {
    let queues = store.queue().unwrap();
    let mut count = 0;
    for queue in queues.look().await.unwrap().into_iter().map(|counts| counts.queue) {
        let orders = queues.blocked_keys(&queue, None, 100).await.unwrap().orders;
        let firsts = queues.first_entries(&queue, orders.clone()).await.unwrap();
        for (order, first) in orders.into_iter().zip(firsts) {
            let Some(entry) = first.map(|first| first.listed) else { continue };
            if entry.history.last_error.as_deref().is_some_and(|error| error.contains("holds this key")) {
                let shard = Shard { number: 0, fence: Fence::default() };
                let location = EntryLocation { shard, number: entry.number, order };
                let verdict = Verdict::Wait { delay: Duration::from_hours(1), history: entry.history };
                queues.finish_pooled(&queue, vec![(location, verdict)]).await.unwrap();
                count += 1;
            }
        }
    }
    count
}

async fn redrive(operator: &Operator, reason: &str, as_id: Option<String>) {
    let filter = Filter { reason: Some(reason.to_owned()), ..Filter::default() };
    let options =
        RedriveOptions { as_id: as_id.map(|id| MessageId::new(id).unwrap()), ..RedriveOptions::default() };
    let selection = operator.select(&filter).await.unwrap();
    operator.redrive(&selection, &options, &Actor::new("operator", "")).await.unwrap();
}
