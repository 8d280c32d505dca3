//! A service on NATS and on SQS: handler styles, stores, probes, flow control and redrives.

mod readme;
pub(crate) mod servers;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal::operator::{Actor, Filter, Operator, RedriveOptions};
use einmal::{DedupKey, DedupStore, MemoryStore, Scope};
use einmal_app::postgres::{Inbox, PostgresConfig, PostgresStore, PostgresTx};
use einmal_app::{
    Attempt, Consumer, Context, Failure, IntoHandler, Json, MessageId, Policy, RateLimit, Service, State,
    handler, store,
};
use einmal_services::postgres::drop_schema_sql;
use einmal_services::wait::until_async;
use einmal_services::{address_or_skip, redis};
use sqlx::{PgPool, PgTransaction};

use self::servers::{Broker, ElasticMq, NatsServer};
use crate::brokers::{checked_in_child, first_run, unique_name};
use crate::common::{Running, TIMEOUT, get, listener, response, send, until};

macro_rules! on_both_brokers {
    ($($case:ident)*) => {$(
        mod $case {
            use super::{Broker, ElasticMq, NatsServer};

            #[tokio::test]
            async fn nats() {
                let Some(broker) = NatsServer::start().await else { return };
                Box::pin(super::$case(&broker)).await;
            }

            #[tokio::test]
            async fn sqs() {
                let Some(broker) = ElasticMq::start().await else { return };
                Box::pin(super::$case(&broker)).await;
            }
        }
    )*};
}

on_both_brokers! {
    first_run_of_a_plain_handler_on_sled_logs_only_its_dead_letter
    extractors_on_redis_run_once_with_the_brokers_retention
    failed_message_leaves_its_queue_for_redis_with_everysec
    batch_handler_on_fjall_gets_each_message_once
    batch_fills_beyond_the_default_limits
    postgres_transactions_write_each_row_once
    retry_holds_back_the_later_messages_of_its_lane
    missing_queue_fails_only_readiness_until_it_exists
    paused_consumer_shows_its_lag_and_resumes_at_its_rate_limit
    stored_dead_letter_is_redriven_once
    message_without_ids_has_no_position_but_keeps_its_delivery_id
}

const IDS: u32 = 20;

#[derive(serde::Deserialize)]
struct Order {
    id: u32,
}

type Seen = Arc<Mutex<Vec<u32>>>;

async fn note(Json(order): Json<Order>, State(seen): State<Seen>) {
    seen.lock().unwrap().push(order.id);
}

fn assert_each_once(seen: &Seen) {
    let mut ids = seen.lock().unwrap().clone();
    ids.sort_unstable();
    assert_eq!(ids, Vec::from_iter(0..IDS));
}

/// Starts a service on a queue that has each message twice, and waits until all are acknowledged.
async fn consume_twice<B: Broker, S: DedupStore + Clone>(
    broker: &B,
    store: S,
    change: impl FnOnce(Consumer<B::Source>) -> Consumer<B::Source>,
    handler: impl IntoHandler<S>,
) -> Running {
    let queue = broker.queue_with("", (0..IDS).chain(0..IDS)).await;
    let running = Running::start(
        Service::builder(store).consume(change(broker.consumer(&queue).id_at("/id")), handler),
    );
    broker.until_empty(&queue).await;
    running
}

async fn first_run_of_a_plain_handler_on_sled_logs_only_its_dead_letter(broker: &impl Broker) {
    if !checked_in_child() {
        let queue = broker.queue_with("", std::iter::empty()).await;
        first_run(broker.consumer(&queue), broker.destination(&queue)).await;
    }
}

async fn extractors_on_redis_run_once_with_the_brokers_retention<B: Broker>(broker: &B) {
    let Some(program) = redis::Flavour::ALL[0].program_or_skip() else { return };
    let folder = tempfile::tempdir().unwrap();
    let mut server = redis::Server::new(&program, folder.path(), &[]).unwrap();
    server.start().unwrap();
    let store = store::redis(server.address()).await.unwrap();
    let own = Policy::builder().retention(Duration::from_hours(48)).build().unwrap();
    for (scope, policy, days) in [("default", Policy::default(), 8), ("own", own, 2)] {
        let seen = Seen::default();
        let note = handler(note).with_state(seen.clone());
        let running =
            consume_twice(broker, store.clone(), |consumer| consumer.scope(scope).policy(policy), note).await;
        running.stop().await.unwrap();
        assert_each_once(&seen);
        let key = DedupKey::new(Scope::new(scope).unwrap(), MessageId::new("0").unwrap());
        let record = store.get(&key).await.unwrap().unwrap();
        assert_eq!((record.expires_at.as_micros() - record.first_at.as_micros()) / 86_400_000_000, days);
    }
}

async fn failed_message_leaves_its_queue_for_redis_with_everysec<B: Broker>(broker: &B) {
    async fn first_fails(order: Json<Order>, seen: State<Seen>) -> anyhow::Result<()> {
        anyhow::ensure!(order.0.id > 0, "connection refused");
        note(order, seen).await;
        Ok(())
    }
    let Some((_server, store)) = crate::retries::redis_with_everysec().await else { return };
    let (queue, seen) = (broker.queue_with("", 0..3).await, Seen::default());
    let consumer = broker.consumer(&queue).id_at("/id");
    let service =
        Service::builder(store.clone()).consume(consumer, handler(first_fails).with_state(seen.clone()));
    let running = Running::start(service);
    broker.until_empty(&queue).await;
    assert_eq!((crate::retries::waiting(&store).await, seen.lock().unwrap().len()), (1, 2));
    running.stop().await.unwrap();
}

async fn batch_handler_on_fjall_gets_each_message_once(broker: &impl Broker) {
    async fn batch(orders: Vec<Json<Order>>, State([seen, sizes]): State<[Seen; 2]>) -> anyhow::Result<()> {
        sizes.lock().unwrap().push(orders.len().try_into()?);
        seen.lock().unwrap().extend(orders.iter().map(|order| order.0.id));
        Ok(())
    }
    let (folder, state) = (tempfile::tempdir().unwrap(), <[Seen; 2]>::default());
    let (store, batch) = (store::fjall(&folder).await.unwrap(), handler(batch).with_state(state.clone()));
    let policy = Policy::builder().batch(5, Duration::from_millis(200)).build().unwrap();
    consume_twice(broker, store, |consumer| consumer.policy(policy), batch).await.stop().await.unwrap();
    assert_each_once(&state[0]);
    assert!(matches!(state[1].lock().unwrap().iter().max(), Some(2..=5)));
}

async fn postgres_transactions_write_each_row_once(broker: &impl Broker) {
    async fn native(
        id: MessageId,
        State(sql): State<String>,
        Attempt(attempt): Attempt,
        tx: &mut PostgresTx,
    ) -> anyhow::Result<()> {
        tx.execute(&sql, &[&"native", &id.as_str()]).await?;
        anyhow::ensure!(id.as_str() != "3" || attempt > 1, "this row is rolled back");
        Ok(())
    }
    async fn pooled(
        id: MessageId,
        State(sql): State<String>,
        tx: &mut PgTransaction<'static>,
    ) -> anyhow::Result<()> {
        sqlx::query(&sql).bind("sqlx").bind(id.as_str()).execute(&mut **tx).await?;
        Ok(())
    }
    let Some(url) = address_or_skip(einmal_services::Service::Postgres, "app::pull") else { return };
    let (pool, schema) = (PgPool::connect(&url).await.unwrap(), unique_name().replace('-', "_"));
    let config = PostgresConfig::builder(&url).schema(&schema).build().unwrap();
    let store = PostgresStore::migrate_and_connect(config).await.unwrap();
    let run = async |sql: String| sqlx::raw_sql(&sql).execute(&pool).await.unwrap().rows_affected();
    run(format!("CREATE TABLE {schema}.ledger (client text, id text)")).await;
    let sql = format!("INSERT INTO {schema}.ledger VALUES ($1, $2)");
    let (native, pooled) = (handler(native).with_state(sql.clone()), handler(pooled).with_state(sql));
    let inbox = Inbox::new(store.clone(), pool.clone()).await.unwrap();
    // The queue must not be empty before the failing message has succeeded.
    consume_twice(broker, store, |consumer| consumer.concurrency(4).durable_retries(None), native)
        .await
        .stop()
        .await
        .unwrap();
    consume_twice(broker, inbox, |consumer| consumer.concurrency(4).scope("sqlx"), pooled)
        .await
        .stop()
        .await
        .unwrap();
    for rows in ["*", "DISTINCT *"] {
        assert_eq!(run(format!("SELECT {rows} FROM {schema}.ledger")).await, u64::from(2 * IDS));
    }
    run(drop_schema_sql(&schema)).await;
}

async fn retry_holds_back_the_later_messages_of_its_lane<B: Broker>(broker: &B) {
    async fn flaky(order: Json<Order>, seen: State<Seen>, Attempt(attempt): Attempt) -> anyhow::Result<()> {
        anyhow::ensure!(order.0.id > 0 || attempt > 1, "not yet");
        note(order, seen).await;
        Ok(())
    }
    let (queue, seen) = (broker.queue_with(B::ORDERED, 0..IDS).await, Seen::default());
    let service = Service::builder(MemoryStore::default())
        .consume(broker.consumer(&queue).id_at("/id"), handler(flaky).with_state(seen.clone()));
    let running = Running::start(service);
    broker.until_empty(&queue).await;
    running.stop().await.unwrap();
    assert_eq!(*seen.lock().unwrap(), Vec::from_iter(0..IDS));
}

async fn missing_queue_fails_only_readiness_until_it_exists(broker: &impl Broker) {
    let ((ops, address), queue) = (listener(), unique_name());
    let service = Service::builder(MemoryStore::default())
        .consume(broker.consumer(&queue), handler(note).with_state(Seen::default()));
    let running = Running::start(service.serve_ops(ops));
    until_async("the fix", TIMEOUT, async || get(address, "/ready").await.1.contains("create")).await;
    assert_eq!((get(address, "/live").await.0, get(address, "/ready").await.0), (200, 503));
    broker.create(&queue).await;
    until_async("readiness", TIMEOUT, async || get(address, "/ready").await.0 == 200).await;
    running.stop().await.unwrap();
}

async fn paused_consumer_shows_its_lag_and_resumes_at_its_rate_limit(broker: &impl Broker) {
    const TOKEN: &str = "a-token-of-twenty-bytes";
    let ((ops, address), store, seen) = (listener(), MemoryStore::default(), Seen::default());
    let (operator, scope, actor) =
        (Operator::new(store.clone()), Scope::new("ledger").unwrap(), Actor::new("ada", ""));
    operator.pause(&scope, &actor).await.unwrap();
    let queue = broker.queue_with("", 0..20).await;
    let consumer = broker.consumer(&queue).id_at("/id").rate_limit(RateLimit::per_minute(1).burst(3));
    let service = Service::builder(store).consume(consumer, handler(note).with_state(seen.clone()));
    let running = Running::start(service.serve_ops(ops).admin("shop", |admin| admin.token(TOKEN)));
    let login = format!("Authorization: Bearer {TOKEN}\r\n");
    until_async("the lag", TIMEOUT, async || {
        response(send(address, "GET /admin/overview", &login).await).await.1.contains(r#"id="lag">20<"#)
    })
    .await;
    until_async("the pause", TIMEOUT, async || get(address, "/ready").await.1.contains("paused")).await;
    assert_eq!(get(address, "/ready").await.0, 200);
    let (_, metrics) = get(address, "/metrics").await;
    assert!(metrics.contains("# HELP einmal_pull_queue_ready "), "{metrics}");
    assert!(seen.lock().unwrap().is_empty());

    operator.resume(&scope, &actor).await.unwrap();
    until_async("the burst", TIMEOUT, async || broker.count(&queue).await <= 17).await;
    running.stop().await.unwrap();
    // The wait above can last for one more interval of the limit.
    let runs = seen.lock().unwrap().len();
    assert!(matches!(runs, 3 | 4), "{runs} runs");
    until_async("the others to remain", TIMEOUT, async || broker.count(&queue).await == 20 - runs).await;
}

async fn stored_dead_letter_is_redriven_once(broker: &impl Broker) {
    async fn buggy(context: Context, order: Json<Order>, seen: State<Seen>) -> Result<(), Failure> {
        if order.0.id == 7 && context.delivery().header(einmal::DeadLetter::REDRIVES).next().is_none() {
            return Err(Failure::reject("no tax rate"));
        }
        note(order, seen).await;
        Ok(())
    }
    let (store, seen) = (MemoryStore::default(), Seen::default());
    let (operator, buggy) = (Operator::new(store.clone()), handler(buggy).with_state(seen.clone()));
    let running = consume_twice(broker, store, |consumer| consumer, buggy).await;
    assert_eq!(operator.dead_letters(&Filter::default(), 9).await.unwrap().len(), 1);
    let all = operator.select(&Filter::default()).await.unwrap();
    operator.redrive(&all, &RedriveOptions::default(), &Actor::new("ada", "")).await.unwrap();
    until("the redrive", || seen.lock().unwrap().contains(&7)).await;
    running.stop().await.unwrap();
    assert_each_once(&seen);
}

async fn batch_fills_beyond_the_default_limits(broker: &impl Broker) {
    use crate::batches::{SIZE, policy, sizes};
    let queue = broker.queue_with("", (0..).take(SIZE)).await;
    let consumer = broker.consumer(&queue).id_at("/id").policy(policy(SIZE));
    assert_eq!(sizes(MemoryStore::default(), consumer, SIZE).await, [SIZE]);
}

async fn message_without_ids_has_no_position_but_keeps_its_delivery_id(broker: &impl Broker) {
    let queue = broker.queue_with("", [7, 7].into_iter()).await;
    crate::without_ids::assert_ids_survive_a_requeue(broker.consumer(&queue)).await;
    crate::without_ids::assert_warns_of_the_position(broker.consumer(&queue)).await;
}
