//! One relay, with its defaults.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use async_trait::async_trait;
use einmal::outbox::Sender;
use einmal::relay::{DeliveryPolicy, Destination, Outgoing, Relay, Undelivered};
use einmal::store::queue::EntryId;
use einmal::{Answer, DedupKey, DedupStore, Idempotent, MessageId, Scope};
use einmal_bench::{kafka, now, process};
use einmal_kafka::KafkaDestination;
use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::{Args, Stores, Table, message, settings};

pub(crate) struct Topic {
    pub(crate) brokers: String,
    pub(crate) name: String,
}

impl Topic {
    fn destination(&self) -> Result<KafkaDestination> {
        Ok(KafkaDestination::new(kafka::client(&self.brokers), &self.name)?)
    }
}

/// Runs a relay while `work` does.
async fn beside<T>(
    store: impl DedupStore,
    to: impl Destination,
    work: impl AsyncFnOnce(&Relay) -> Result<T>,
) -> Result<T> {
    let (relay, stop) = (Relay::builder(store).destination("out", to).build()?, CancellationToken::new());
    let work = async {
        let _stops = stop.drop_guard_ref();
        work(&relay).await
    };
    let (ended, value) = tokio::join!(relay.run(stop.clone()), work);
    ended.map_err(Into::into).and(value)
}

/// When so many were confirmed, and how many.
async fn confirmed(relay: &Relay, count: u64) -> Result<(Instant, u64)> {
    let (mut last, mut since) = (0, now());
    loop {
        let sent = relay.summary().first().context("no destination")?.sent;
        if sent >= count {
            return Ok((now(), sent));
        }
        if std::mem::replace(&mut last, sent) != sent {
            since = now();
        }
        ensure!(
            since.elapsed() < 2 * kafka::REQUEST,
            "it stands still at {sent}: {:?}",
            relay.health().read()
        );
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

/// One operation that sends these, and their ids.
async fn send(once: &Idempotent<impl DedupStore>, numbers: std::ops::Range<u64>) -> Result<Vec<EntryId>> {
    let (key, mut ids) =
        (DedupKey::new(Scope::new("bench")?, MessageId::new(numbers.start.to_string())?), Vec::new());
    let work = |sender: Sender| {
        std::future::ready(
            numbers.map(|number| sender.send(message(number))).collect::<Result<_, _>>().map(|all| ids = all),
        )
    };
    ensure!(once.run_sending(&key, None, work).await? == Answer::Ran(()), "it has not run");
    Ok(ids)
}

/// Four writers, each commit with `each` messages.
async fn fill(store: impl DedupStore, count: u64, each: u64) -> Result<()> {
    let once = Idempotent::without_handler(store, settings()?)?;
    let commits = (0..count.div_ceil(each)).map(|at| send(&once, at * each..count.min((at + 1) * each)));
    stream::iter(commits).buffer_unordered(4).try_for_each(async |_| Ok(())).await
}

/// From the first commit to the last confirmation.
pub(crate) async fn rate(stores: &impl Stores, topic: &Topic, count: u64) -> Result<f64> {
    let ([writer, store], _folder) = stores.make().await?;
    beside(store, topic.destination()?, async |relay| {
        let began = now();
        let ((), (ended, _)) = tokio::try_join!(fill(writer, count, 100), confirmed(relay, count))?;
        Ok(einmal_bench::rate(count, (ended - began).as_secs_f64()))
    })
    .await
}

struct Timed(KafkaDestination, Mutex<HashMap<EntryId, Instant>>);

#[async_trait]
impl Destination for Timed {
    fn policy(&self) -> DeliveryPolicy {
        self.0.policy()
    }

    async fn deliver(&self, message: &Outgoing) -> Result<(), Undelivered> {
        self.0.deliver(message).await?;
        self.1.lock().unwrap_or_else(PoisonError::into_inner).entry(message.id()).or_insert_with(now);
        Ok(())
    }
}

/// Over ten seconds, after two in which the clients connect.
pub(crate) async fn p99(stores: &impl Stores, topic: &Topic) -> Result<f64> {
    const WARM: u64 = 2_000;
    const ALL: u64 = WARM + 10_000;
    let ([writer, store], _folder) = stores.make().await?;
    let (once, timed) = (
        Idempotent::without_handler(writer, settings()?)?,
        Arc::new(Timed(topic.destination()?, Mutex::default())),
    );
    let committed = beside(store, Arc::clone(&timed), async |relay| {
        let (mut ticks, mut commits) = (tokio::time::interval(Duration::from_millis(1)), JoinSet::new());
        for number in 0..ALL {
            ticks.tick().await;
            let once = once.clone();
            commits.spawn(async move { anyhow::Ok((number, send(&once, number..number + 1).await?, now())) });
        }
        let committed = commits.join_all().await.into_iter().collect::<Result<Vec<_>>>()?;
        confirmed(relay, ALL).await.map(|_| committed)
    });
    let (committed, mut times) = (committed.await?, Vec::new());
    let confirmed = timed.1.lock().unwrap_or_else(PoisonError::into_inner);
    for (_, ids, at) in committed.iter().filter(|(number, ..)| *number >= WARM) {
        times.push(
            ids.first()
                .and_then(|id| confirmed.get(id))
                .context("one was not confirmed")?
                .saturating_duration_since(*at),
        );
    }
    times.sort_unstable();
    Ok(times.get(times.len() * 99 / 100).context("no messages")?.as_secs_f64() * 1e3)
}

/// What this process and the server use together over `seconds`, in % of a core.
async fn load(stores: &impl Stores, seconds: u64) -> Result<f64> {
    let used = || anyhow::Ok(process::cpu().unwrap_or_default() + stores.server_cpu()?);
    let (before, began) = (used()?, now());
    tokio::time::sleep(Duration::from_secs(seconds)).await;
    Ok(100.0 * (used()? - before) / began.elapsed().as_secs_f64())
}

/// A database that was filled at full speed has compactions or vacuums left. Five minutes at most.
async fn rest(stores: &impl Stores) -> Result<()> {
    for _ in 0..150 {
        if load(stores, 2).await? < 10.0 {
            break;
        }
    }
    Ok(())
}

/// Over twenty seconds, less what is used in twenty more without the relay.
pub(crate) async fn idle(stores: &impl Stores, topic: &Topic, count: u64) -> Result<f64> {
    let ([writer, store], _folder) = stores.make().await?;
    let with = beside(store.clone(), topic.destination()?, async |relay| {
        tokio::try_join!(fill(writer, count, 1000), confirmed(relay, count))?;
        // The server's next vacuum comes within this time.
        tokio::time::sleep(Duration::from_secs(12)).await;
        load(stores, 20).await
    });
    Ok(with.await? - load(stores, 20).await?)
}

/// The rate of `count` messages that wait already, after a fifth as many in which the clients connect.
async fn work_off(store: impl DedupStore, topic: &Topic, count: u64) -> Result<f64> {
    beside(store, topic.destination()?, async |relay| {
        let (first, last) = (confirmed(relay, count / 5).await?, confirmed(relay, count / 5 + count).await?);
        Ok(einmal_bench::rate(last.1 - first.1, (last.0 - first.0).as_secs_f64()))
    })
    .await
}

/// Small backlogs come before and after the large one, which is filled once.
pub(crate) async fn backlog<S: Stores>(
    stores: &S,
    topic: &Topic,
    args: &Args,
    table: &mut Table,
) -> Result<()> {
    let small = async |rounds: usize, table: &mut Table| {
        for _ in 0..rounds {
            let ([writer, store], _folder) = stores.make().await?;
            fill(writer, args.messages / 5 + args.messages, 1000).await?;
            rest(stores).await?;
            table.note::<S>(
                "relay at a small backlog, messages a second",
                work_off(store, topic, args.messages).await?,
            );
        }
        anyhow::Ok(())
    };
    small(args.rounds.div_ceil(2), table).await?;
    let ([writer, store], folder) = stores.make().await?;
    fill(writer, args.backlog, 5000).await?;
    rest(stores).await?;
    for _ in 0..args.rounds {
        table.note::<S>(
            "relay at the large backlog, messages a second",
            work_off(store.clone(), topic, args.messages).await?,
        );
    }
    drop((store, folder));
    small(args.rounds / 2, table).await
}
