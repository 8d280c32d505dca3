//! Tests members that join and leave a group while deliveries are in flight.

use std::collections::{BTreeMap, HashSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal::worker::{Ack, Source};
use einmal_kafka::{KafkaConfigBuilder, KafkaConsumer, KafkaSource};
use tokio::task::{JoinHandle, JoinSet};

use crate::support::{Cluster, id, until};

const PARTITIONS: i32 = 4;

/// The work that the handlers of all members of one group have done.
#[derive(Default)]
struct Progress {
    runs: BTreeMap<String, u32>,
    runs_by_member: BTreeMap<&'static str, usize>,
    /// The number of handlers that were still running when their partition was lost.
    interrupted: u32,
    /// The processed positions. They are added before the settle, so every committed offset must be in here.
    offsets: HashSet<(i32, i64)>,
}

/// Runs an eager and a cooperative group concurrently on one cluster.
///
/// Unlike a real broker, the mock rejects every commit during a rebalance. So the final commit of a revoked partition
/// fails here, and its messages can run again. `deliveries_settled_during_a_revocation_are_committed` tests that
/// commit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rebalances_under_load_commit_only_settled_offsets() {
    let cluster = Cluster::new(PARTITIONS);
    let mut produced = 0;
    let (eager, cooperative) = (Arc::<Mutex<Progress>>::default(), Arc::<Mutex<Progress>>::default());
    let groups = [("eager", "range", &eager), ("cooperative", "cooperative-sticky", &cooperative)];
    let mut produce_more = |cluster: &Cluster, count| {
        (0..PARTITIONS).for_each(|partition| cluster.produce(partition, produced..produced + count));
        produced += count;
    };
    produce_more(&cluster, 50);
    let first: Vec<_> = groups.map(|group| start(&cluster, "first", group)).into_iter().collect();
    produce_until(
        &cluster,
        &groups,
        || produce_more(&cluster, 1),
        |progress| progress.runs_by_member.contains_key("first"),
    )
    .await;

    let second: Vec<_> = groups.map(|group| start(&cluster, "second", group)).into_iter().collect();
    let joined = |progress: &Progress| progress.runs_by_member.get("second").is_some_and(|count| *count > 20);
    produce_until(&cluster, &groups, || produce_more(&cluster, 1), joined).await;

    for (consumer, work) in second {
        consumer.stop_intake();
        work.abort();
        let _ = work.await;
        consumer.close().await.unwrap();
    }
    let total = usize::try_from(i64::from(PARTITIONS) * produced).unwrap();
    produce_until(&cluster, &groups, || (), |progress| progress.runs.len() == total).await;
    // All messages are processed, but the mock rejected some commits in the last rebalance. The remaining member
    // receives those messages again and commits them.
    let end: BTreeMap<i32, i64> = (0..PARTITIONS).map(|partition| (partition, produced)).collect();
    until("the commit of everything", || {
        groups.iter().all(|(group, _, _)| cluster.committed(group, PARTITIONS) == end)
    })
    .await;
    for (consumer, work) in first {
        work.abort();
        let _ = work.await;
        consumer.close().await.unwrap();
    }
    for (group, _, _) in groups {
        assert_eq!(cluster.committed(group, PARTITIONS), end, "{group}: closing moved an offset backwards");
    }
    // Each revocation must have waited for the running handlers.
    assert_eq!((eager.lock().unwrap().interrupted, cooperative.lock().unwrap().interrupted), (0, 0));
}

/// A group's name, its assignment strategy, and its progress.
type Group<'a> = (&'static str, &'static str, &'a Arc<Mutex<Progress>>);

fn start(
    cluster: &Cluster,
    name: &'static str,
    (group, strategy, progress): Group<'_>,
) -> (KafkaConsumer, JoinHandle<()>) {
    let mut client = cluster.client();
    client.set("group.id", group).set("partition.assignment.strategy", strategy);
    client.set("session.timeout.ms", "4000").set("heartbeat.interval.ms", "500");
    let config: KafkaConfigBuilder =
        einmal_kafka::KafkaConfig::builder(client).topics([crate::support::TOPIC]);
    let member = cluster.start(config.drain(Duration::from_secs(3)));
    (member.consumer, tokio::spawn(work(name, member.source, progress.clone())))
}

/// Runs handlers of 20 to 120 ms concurrently and in no particular order.
async fn work(name: &'static str, mut source: KafkaSource, progress: Arc<Mutex<Progress>>) {
    let mut running = JoinSet::new();
    while let Some(incoming) = source.next().await {
        if incoming.assignment.closing.is_cancelled() {
            continue;
        }
        let progress = progress.clone();
        running.spawn(async move {
            let position = incoming.delivery.position();
            let location = (position.partition().unwrap(), position.offset().unwrap());
            tokio::time::sleep(Duration::from_millis(20 + location.1.unsigned_abs() * 37 % 100)).await;
            let mut progress = progress.lock().unwrap();
            if incoming.assignment.lost.is_cancelled() {
                progress.interrupted += 1;
                return;
            }
            *progress.runs.entry(id(&incoming.delivery)).or_default() += 1;
            *progress.runs_by_member.entry(name).or_default() += 1;
            progress.offsets.insert(location);
            drop(progress);
            incoming.ack.settle();
        });
    }
}

/// Keeps producing until all groups are `ready`, and checks meanwhile that only processed offsets are committed.
async fn produce_until(
    cluster: &Cluster,
    groups: &[Group<'_>],
    mut produce: impl FnMut(),
    ready: impl Fn(&Progress) -> bool,
) {
    until("all groups to make progress", || {
        produce();
        for (group, _, progress) in groups {
            let committed = cluster.committed(group, PARTITIONS);
            let progress = progress.lock().unwrap();
            for (partition, next) in committed {
                let unsettled = (0..next).find(|offset| !progress.offsets.contains(&(partition, *offset)));
                assert_eq!(unsettled, None, "{group}: committed {next} in partition {partition}");
            }
        }
        groups.iter().all(|(_, _, progress)| ready(&progress.lock().unwrap()))
    })
    .await;
}
