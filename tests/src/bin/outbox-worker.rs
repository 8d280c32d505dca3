//! The worker process for the outbox tests. It runs either one stage of the pipeline in `chaos::chain`, or a relay
//! that kills itself at a chosen step. It exits when its standard input is closed.
//!
//! | stage | from | store | effect | to |
//! |---|---|---|---|---|
//! | `first` | Kafka | PostgreSQL, in batches | a row in `first` | RabbitMQ |
//! | `second` | RabbitMQ | fjall | an entry in the tree `second` | Kafka |
//! | `third` | Kafka | PostgreSQL | a row in `third` | |

use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::Result;
use async_trait::async_trait;
use clap::{Args, Parser, ValueEnum};
use einmal::outbox::{Message, Outbox};
use einmal::relay::{DeliveryPolicy, Destination, Outgoing, Relay, Undelivered};
use einmal::{
    Answers, Backoff, BatchTxHandler, Context, DedupStore, Failure, FjallConfig, FjallStore, FjallTx, Policy,
    Reply, Scope, TxHandler,
};
use einmal_amqp::{AmqpConfig, AmqpDestination, AmqpWorker};
use einmal_kafka::{KafkaConfig, KafkaDestination, KafkaWorker, KafkaWorkerBuilder};
use einmal_postgres::{PostgresConfig, PostgresStore, PostgresTx};
use einmal_tests::chaos::chain::{key_of, open};
use einmal_tests::shared_store::LEASE;
use futures_util::{FutureExt, TryFutureExt};
use rdkafka::ClientConfig;
use rustix::process::{Signal, getpid, kill_process};
use tokio_util::sync::CancellationToken;
use tracing_subscriber::EnvFilter;

#[derive(Parser)]
enum Task {
    First(Chain),
    Second(Chain),
    Third(Chain),
    Relay { store: String, brokers: String, topic: String, step: Step },
}

#[derive(Args)]
struct Chain {
    postgres: String,
    folder: PathBuf,
    brokers: String,
    inputs: String,
    outputs: String,
    amqp: String,
    queue: String,
}

// The step of a delivery after which the relay kills itself: when it has taken the message from the outbox, published
// it, received Kafka's confirmation, or removed it from the outbox.
#[derive(Clone, Copy, PartialEq, ValueEnum)]
enum Step {
    Taken,
    Published,
    Confirmed,
    Removed,
    /// The process stops itself with SIGSTOP after a confirmation. When it is resumed, it delivers nothing more.
    Stops,
}

/// The delivery at which the relay crashes. Its ordering key has other messages before and after it.
const CRASH_AT_DELIVERY: usize = 150;

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() -> Result<()> {
    tracing_subscriber::fmt()
        .with_env_filter(EnvFilter::from_default_env())
        .with_writer(std::io::stderr)
        .init();
    std::thread::spawn(|| std::process::exit(std::io::stdin().read_line(&mut String::new()).is_err().into()));
    let never = CancellationToken::new;
    match Task::parse() {
        Task::First(chain) => {
            let store = postgres(&chain).await?;
            let worker = kafka(&chain, &chain.inputs)?
                .outbox(Outbox::new(["next"]))
                .build_batch_in_tx(store.clone(), First)?;
            let next = AmqpDestination::queue(&chain.amqp, &chain.queue).policy(delivery()).build()?;
            let relay = Relay::builder(store).destination("next", next).build()?;
            let worker = Box::pin(worker.run(never())).err_into::<anyhow::Error>();
            tokio::try_join!(worker, relay.run(never()).err_into())?;
        }
        Task::Second(chain) => {
            let store = FjallStore::open(FjallConfig::new(&chain.folder)?).await?;
            let worker = AmqpWorker::builder(AmqpConfig::builder(&chain.amqp, &chain.queue).build()?)
                .strict_partition_order()
                .policy(policy()?)
                .outbox(Outbox::new(["next"]))
                .dead_letters(None)
                .build_in_tx(store.clone(), Second)?;
            let relay =
                Relay::builder(store).destination("next", topic(&chain.brokers, &chain.outputs)?).build()?;
            let worker = Box::pin(worker.run(never())).err_into::<anyhow::Error>();
            tokio::try_join!(worker, relay.run(never()).err_into())?;
        }
        Task::Third(chain) => {
            let worker = kafka(&chain, &chain.outputs)?.build_in_tx(postgres(&chain).await?, Third)?;
            worker.run(never()).await?;
        }
        Task::Relay { store, brokers, topic: name, step } => {
            let (store, to) = (open(&store).await?, topic(&brokers, &name)?);
            let destination = CrashingDestination { to, step, deliveries: AtomicUsize::new(0) };
            let relay = Relay::builder(store.clone()).destination("next", destination).build()?;
            let waiting = async || {
                let counts = store.queue().ok_or_else(|| anyhow::anyhow!("no queue"))?.look().await?;
                anyhow::Ok(counts.first().map(|counts| counts.waiting))
            };
            let before = waiting().await?;
            let removed = async {
                if step == Step::Removed {
                    while waiting().await? == before {
                        tokio::time::sleep(Duration::from_millis(1)).await;
                    }
                    signal(Signal::KILL);
                }
                anyhow::Ok(())
            };
            tokio::try_join!(removed, relay.run(never()).err_into())?;
        }
    }
    Ok(())
}

fn signal(signal: Signal) {
    let _ = kill_process(getpid(), signal);
}

struct CrashingDestination {
    to: KafkaDestination,
    step: Step,
    deliveries: AtomicUsize,
}

#[async_trait]
impl Destination for CrashingDestination {
    fn policy(&self) -> DeliveryPolicy {
        self.to.policy()
    }

    async fn deliver(&self, message: &Outgoing) -> Result<(), Undelivered> {
        let count = self.deliveries.fetch_add(1, Ordering::Relaxed) + 1;
        let mut delivery = self.to.deliver(message);
        match self.step {
            _ if count < CRASH_AT_DELIVERY => return delivery.await,
            Step::Removed | Step::Stops if count > CRASH_AT_DELIVERY => {
                return Err(Undelivered::down("this relay has stopped delivering"));
            }
            _ if count > CRASH_AT_DELIVERY => return delivery.await,
            Step::Removed => return delivery.await,
            Step::Taken => {}
            Step::Published => {
                let _ = (&mut delivery).now_or_never();
                // The client's background threads send the message in the meantime. It does not matter whether it
                // arrives.
                std::thread::sleep(Duration::from_millis(50));
            }
            Step::Confirmed | Step::Stops => while self.to.deliver(message).await.is_err() {},
        }
        if self.step == Step::Stops {
            signal(Signal::STOP);
            // Another thread may handle the signal, and this thread must not continue before that.
            std::thread::sleep(Duration::from_millis(200));
        } else {
            signal(Signal::KILL);
        }
        Ok(())
    }
}

fn delivery() -> DeliveryPolicy {
    DeliveryPolicy { time_limit: Duration::from_secs(3), ..DeliveryPolicy::default() }
}

fn topic(brokers: &str, name: &str) -> Result<KafkaDestination> {
    let mut client = ClientConfig::new();
    client.set("bootstrap.servers", brokers);
    Ok(KafkaDestination::builder(client, name).policy(delivery()).build()?)
}

/// Returns a policy whose limits are so high that injected faults never dead-letter a message.
fn policy() -> Result<Policy> {
    let policy = Policy::builder().lease(LEASE).max_attempts(1000).max_crashes(1000);
    Ok(policy.backoff(Backoff { initial: Duration::from_millis(10), ..Backoff::default() }).build()?)
}

async fn postgres(chain: &Chain) -> Result<PostgresStore> {
    loop {
        match PostgresStore::connect(PostgresConfig::builder(&chain.postgres).tx_connections(6).build()?)
            .await
        {
            Err(error) if error.is_retryable() => tokio::time::sleep(Duration::from_millis(100)).await,
            other => return Ok(other?),
        }
    }
}

fn kafka(chain: &Chain, topic: &str) -> Result<KafkaWorkerBuilder> {
    let mut client = ClientConfig::new();
    client.set("bootstrap.servers", &chain.brokers).set("group.id", topic).set("group.instance.id", "only");
    let builder = KafkaWorker::builder(KafkaConfig::builder(client).topics([topic]).build()?);
    Ok(builder.scope(Scope::new(topic)?).policy(policy()?).dead_letters(None))
}

/// Sends the message's number to the next stage, through the outbox.
fn forward(context: &Context) -> Result<i64, Failure> {
    let number: i64 = context.json()?;
    context.send(Message::to("next").in_order_of(key_of(number)).json(&number)?)?;
    Ok(number)
}

struct First;

#[async_trait]
impl BatchTxHandler<PostgresStore> for First {
    async fn handle(&self, batch: Vec<Context>, tx: &mut PostgresTx) -> Result<Answers, Failure> {
        let numbers = batch.iter().map(forward).collect::<Result<Vec<_>, _>>()?;
        tx.execute("INSERT INTO public.first (number) SELECT unnest($1::int8[])", &[&numbers]).await?;
        Ok(batch.iter().map(|_| Ok(Reply::none())).collect())
    }
}

struct Second;

#[async_trait]
impl TxHandler<FjallStore> for Second {
    async fn handle(&self, context: Context, tx: &mut FjallTx) -> Result<Reply, Failure> {
        tx.append("second", forward(&context)?.to_string())?;
        Ok(Reply::none())
    }
}

struct Third;

#[async_trait]
impl TxHandler<PostgresStore> for Third {
    async fn handle(&self, context: Context, tx: &mut PostgresTx) -> Result<Reply, Failure> {
        tx.execute("INSERT INTO public.third (number) VALUES ($1)", &[&context.json::<i64>()?]).await?;
        Ok(Reply::none())
    }
}
