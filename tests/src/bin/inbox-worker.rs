//! The worker process for the fault tests of the PostgreSQL inbox. It exits when its standard input is closed,
//! and shuts down gracefully on SIGTERM.
//!
//! Its argument is a [`Config`] as JSON. The handler inserts a row for each message. For some messages, the first
//! attempt fails after the insert.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use async_trait::async_trait;
use einmal::worker::{Adapter, Lanes, WorkerBuilder};
use einmal::{
    Answers, Backoff, BatchTxHandler, Context, Failure, InboxMode, Policy, Reply, Scope, TxHandler,
};
use einmal_amqp::{AmqpConfig, AmqpWorker};
use einmal_kafka::{KafkaConfig, KafkaWorker};
use einmal_nats::{NatsConfig, NatsWorker};
use einmal_postgres::{Isolation, PostgresConfig, PostgresStore, PostgresTx};
use einmal_sqs::{SqsConfig, SqsWorker};
use einmal_tests::inbox_worker::{
    Config, Consumer, Crash, GATED_PREFIX, MAX_CRASHES, Mode, Source, Transactions,
};
use einmal_tests::worker_files::Lines;
use futures_util::future::try_join_all;
use rdkafka::ClientConfig;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tracing_subscriber::EnvFilter;

/// The message's record shows which path it took: only a single write has completed it (state 4) before the handler
/// runs. Under `SERIALIZABLE`, this read also provokes serialization failures.
const INSERT: &str = "INSERT INTO @.ledger
    SELECT $1, id, $2, is_interrupted, state = 4
    FROM unnest($3::text[], $4::bytea[], $5::bool[]) message (id, key, is_interrupted)
    LEFT JOIN LATERAL (SELECT state FROM @.records WHERE key = message.key LIMIT 1) record ON true
    RETURNING is_single_write";

struct LedgerHandler {
    config: Arc<Config>,
    consumer: Consumer,
}

impl LedgerHandler {
    fn result_for(context: &Context) -> Result<Reply, Failure> {
        if context.key().id().as_str().ends_with("07") && context.attempt() == 1 {
            return Err(Failure::retry("this message fails on its first attempt"));
        }
        Ok(Reply::none())
    }

    async fn insert(&self, batch: &[Context], tx: &PostgresTx) -> Result<(), Failure> {
        let Consumer { scope, mode, .. } = &self.consumer;
        let ids: Vec<_> = batch.iter().map(|context| context.key().id().as_str()).collect();
        let keys: Vec<_> = batch.iter().map(|context| context.key().encode()).collect();
        let interrupted: Vec<_> = batch.iter().map(Context::interrupted).collect();
        // This gives faults a chance to interrupt the handler.
        tokio::time::sleep(Duration::from_millis(5)).await;
        let sql = INSERT.replace('@', &self.config.schema);
        let rows = tx.query(&sql, &[scope, &format!("{mode:?}"), &ids, &keys, &interrupted]).await?;
        for id in ids.iter().filter(|id| id.starts_with(GATED_PREFIX)) {
            tx.query("SELECT pg_advisory_xact_lock_shared(hashtext($1))", &[id]).await?;
        }
        if let Some((poison, log)) = &self.config.poison
            && let Some((context, row)) =
                batch.iter().zip(rows).find(|(context, _)| context.key().id().as_str() == poison)
        {
            let crash = Crash { is_single_write: row.get(0), is_interrupted: context.interrupted() };
            Lines::append_to(log).map_err(Failure::retry)?.push(&serde_json::to_string(&crash)?)?;
            std::process::abort();
        }
        Ok(())
    }

    fn build<A: Adapter>(self, builder: WorkerBuilder<A>, store: PostgresStore) -> Result<A::Worker>
    where
        anyhow::Error: From<A::Error>,
    {
        let Consumer { ref scope, mode, transactions, is_ordered, .. } = self.consumer;
        // Without a poison message, the limits are so high that injected faults never dead-letter a message.
        let (builder, max_crashes) = match self.config.poison {
            Some(_) => (builder, MAX_CRASHES),
            None => (builder.dead_letters(None), 1000),
        };
        let policy = Policy::builder()
            .lease(self.config.lease)
            .max_crashes(max_crashes)
            .max_attempts(1000)
            // A frozen worker holds its locks for this long.
            .time_limit(Duration::from_secs(15))
            .backoff(Backoff { initial: Duration::from_millis(10), ..Backoff::default() })
            .batch(100, Duration::from_millis(50))
            // A larger transaction would often exceed its time limit, which suspends single writes.
            .shared_tx(if transactions == Transactions::Shared { 4 } else { 1 });
        let lanes = match self.consumer.source {
            _ if !is_ordered => Lanes::None,
            Source::Kafka { .. } | Source::RabbitMq { .. } => Lanes::Partition,
            Source::Nats { .. } | Source::Sqs { .. } => Lanes::Key,
        };
        // Failed messages stay at the broker. `chaos service` tests durable retries.
        let builder = builder.lanes(lanes).durable_retries(None).circuit_breaker(None);
        let builder =
            builder.scope(Scope::new(scope.as_str())?).policy(policy.build()?).inbox_mode(match mode {
                Mode::ClaimFirst => InboxMode::ClaimFirst,
                Mode::SingleWrite => InboxMode::SingleWrite,
            });
        Ok(match transactions {
            Transactions::Batch => builder.build_batch_in_tx(store, self)?,
            Transactions::PerMessage | Transactions::Shared => builder.build_in_tx(store, self)?,
        })
    }
}

#[async_trait]
impl TxHandler<PostgresStore> for LedgerHandler {
    async fn handle(&self, context: Context, tx: &mut PostgresTx) -> Result<Reply, Failure> {
        self.insert(std::slice::from_ref(&context), tx).await?;
        Self::result_for(&context)
    }
}

#[async_trait]
impl BatchTxHandler<PostgresStore> for LedgerHandler {
    async fn handle(&self, batch: Vec<Context>, tx: &mut PostgresTx) -> Result<Answers, Failure> {
        self.insert(&batch, tx).await?;
        Ok(batch.iter().map(Self::result_for).collect())
    }
}

async fn consume(config: &Arc<Config>, consumer: &Consumer, shutdown: CancellationToken) -> Result<()> {
    let store_config = PostgresConfig::builder(&config.postgres)
        .schema(&config.schema)
        .isolation(if consumer.is_serializable { Isolation::Serializable } else { Isolation::ReadCommitted })
        .store_connections(2)
        .tx_connections(3)
        .build()?;
    let store = loop {
        match PostgresStore::connect(store_config.clone()).await {
            Err(error) if error.is_retryable() => tokio::time::sleep(Duration::from_millis(100)).await,
            other => break other?,
        }
    };
    let handler = LedgerHandler { config: Arc::clone(config), consumer: consumer.clone() };
    match &consumer.source {
        Source::Kafka { brokers, topic, group, instance } => {
            let mut client = ClientConfig::new();
            client.set("bootstrap.servers", brokers).set("group.id", group);
            client.set("group.instance.id", instance.to_string());
            let builder = KafkaWorker::builder(KafkaConfig::builder(client).topics([topic]).build()?);
            // A test sends the same messages to two topics, so that two workers race for them.
            let builder = builder.identify(einmal::Identify::default().shared_across_origins());
            handler.build(builder, store)?.run(shutdown).await?;
        }
        Source::RabbitMq { address, queue } => {
            let builder = AmqpWorker::builder(AmqpConfig::builder(address, queue).build()?);
            handler.build(builder, store)?.run(shutdown).await?;
        }
        Source::Nats { address, stream, consumer } => {
            let builder = NatsWorker::builder(NatsConfig::builder(address, stream, consumer).build()?);
            handler.build(builder, store)?.run(shutdown).await?;
        }
        Source::Sqs { endpoint, queue } => {
            let config = SqsConfig::builder(einmal_services::sqs::client(endpoint), queue);
            let builder = SqsWorker::builder(config.wait_time(Duration::from_secs(1)).build()?);
            handler.build(builder, store)?.run(shutdown).await?;
        }
    }
    Ok(())
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() -> Result<()> {
    tracing_subscriber::fmt()
        .with_env_filter(EnvFilter::from_default_env())
        .with_writer(std::io::stderr)
        .init();
    let config = std::env::args().nth(1).context("usage: inbox-worker CONFIG")?;
    let config = Arc::new(serde_json::from_str::<Config>(&config)?);
    std::thread::spawn(|| std::process::exit(std::io::stdin().read_line(&mut String::new()).is_err().into()));
    let (mut terminate, shutdown) = (signal(SignalKind::terminate())?, CancellationToken::new());
    let stop = shutdown.clone();
    tokio::spawn(async move { terminate.recv().await.inspect(|()| stop.cancel()) });
    try_join_all(config.consumers.iter().map(|consumer| consume(&config, consumer, shutdown.clone())))
        .await?;
    Ok(())
}
