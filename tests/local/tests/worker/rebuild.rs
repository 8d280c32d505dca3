//! Tests of rebuilding a projection, and of the report of a rewind.

use std::sync::{Arc, Mutex};

use einmal::__private::{Log, LogBounds, LogProgress};
use einmal::jobs::{Job, Jobs};
use einmal::outbox::{Outbox, Producer};
use einmal::worker::{Adapter, Chosen, DurableRetries, Lanes, Rebuild, Worker, WorkerBuilder};
use einmal::{
    Answers, Clock, Context, Delivery, Failure, InvalidSetting, OnLate, Policy, Position, Reply, Settings,
    Timestamp,
};
use einmal_test_support::logs::Logs;
use einmal_testkit::{Fault, FaultyStore, ManualClock, Method, START};

use crate::common::controlled::{MINUTE, assert_degraded, health};
use crate::common::outbox::{self, Store, message, run_until, waiting_texts};
use crate::common::*;

/// A consumer of a log. Clones share the broker and the store.
#[derive(Clone, Debug)]
struct Group {
    name: &'static str,
    clock: ManualClock,
    store: Store,
    /// The previous consumer's offset in each partition.
    committed: Arc<Mutex<Vec<i64>>>,
    projection: Journal,
}

impl Adapter for Group {
    type Letters = ();
    type Worker = Worker;
    type Error = InvalidSetting;

    fn scope(&self) -> &str {
        self.name
    }

    fn join(
        self,
        chosen: Chosen<()>,
        worker: impl FnOnce(Settings) -> Result<Worker, InvalidSetting>,
    ) -> Result<Worker, InvalidSetting> {
        worker(chosen.settings.clock(self.clock.shared()).reading_log(self))
    }
}

#[async_trait::async_trait]
impl Log for Group {
    fn consumer(&self) -> &str {
        self.name
    }

    fn scope_of(&self, consumer: &str) -> String {
        consumer.to_owned()
    }

    fn reads(&self, source: &str) -> bool {
        source == "topic"
    }

    async fn progress(&self, _: &str) -> Result<LogProgress, String> {
        let offsets = (0..).zip(self.committed.lock().unwrap().clone());
        let positions =
            offsets.map(|(partition, offset)| Position::in_log("topic", partition, offset)).collect();
        Ok(LogProgress { positions, is_running: false })
    }

    async fn bounds(&self) -> Result<LogBounds, String> {
        Ok((0..3).map(|partition| (("topic".to_owned(), partition), 0..12)).collect())
    }
}

impl Group {
    fn new(name: &'static str, committed: &[i64]) -> Self {
        let (clock, committed) = (ManualClock::new(), Arc::new(Mutex::new(committed.to_vec())));
        Self { name, store: outbox::store(&clock), clock, committed, projection: Journal::default() }
    }

    fn renamed(&self, name: &'static str) -> Self {
        Self { name, projection: Journal::default(), ..self.clone() }
    }

    fn builder(&self, previous: Option<&str>) -> WorkerBuilder<Self> {
        let builder = WorkerBuilder::new(self.clone(), config(Lanes::Partition))
            .outbox(Outbox::new(["out"]))
            .store_dead_letters()
            .durable_retries(DurableRetries::default());
        previous.into_iter().fold(builder, WorkerBuilder::rebuilds)
    }

    fn build(&self, builder: WorkerBuilder<Self>, failing: &'static str) -> Result<Worker, InvalidSetting> {
        let projection = self.projection.clone();
        builder.build(self.store.clone(), move |context: Context| {
            let id = context.key().id().as_str();
            context.send(message(id)).unwrap();
            if failing.contains(id) {
                return std::future::ready(Err(Failure::retry_after(30 * SECOND)));
            }
            projection.append(id);
            std::future::ready(Ok(()))
        })
    }

    fn start(&self, previous: Option<&str>, failing: &'static str) -> RunningWorker {
        run(self.build(self.builder(previous), failing).unwrap())
    }

    async fn deliver(&self, running: &mut RunningWorker, deliveries: impl IntoIterator<Item = Delivery>) {
        deliveries.into_iter().for_each(|delivery| _ = running.source.push(delivery));
        drive(&self.clock, running.source.wait_all()).await;
    }

    async fn stop(&self, running: RunningWorker) {
        running.shutdown.cancel();
        drive(&self.clock, running.ended()).await.unwrap();
    }

    async fn consume(&self, previous: Option<&str>, failing: &'static str, log: &[&str]) {
        let mut running = self.start(previous, failing);
        self.deliver(&mut running, records(log)).await;
        self.stop(running).await;
    }

    async fn assert_refused(&self, rebuild: Rebuild, problem: &str) {
        let mut running = run(self.build(self.builder(None).rebuilds(rebuild), "").unwrap());
        _ = running.source.push(delivery_from(0, 0, "z"));
        advance_time(&self.clock, 5 * SECOND).await;
        let health = health(&running);
        assert!(!health.ready && health.reasons.concat().contains(problem), "{problem}: {health:?}");
        self.stop(running).await;
        assert!(self.projection.lines().is_empty());
    }

    /// Returns the IDs in this consumer's projection, and those in the outbox.
    async fn effects(&self) -> [String; 2] {
        [self.projection.lines(), waiting_texts(&self.store).await].map(|mut ids| {
            ids.sort();
            ids.concat()
        })
    }
}

/// Each text is a partition, and each of its characters is a message ID.
fn records(log: &[&str]) -> Vec<Delivery> {
    let partitions = (0..).zip(log).flat_map(|(partition, ids)| {
        (0..).zip(ids.chars()).map(move |(offset, id)| delivery_from(partition, offset, &id.to_string()))
    });
    partitions.collect()
}

fn sent_at(deliveries: Vec<Delivery>, at: Timestamp) -> impl Iterator<Item = Delivery> {
    deliveries.into_iter().map(move |delivery| delivery.with_sent_at(Some(at)))
}

#[tokio::test]
async fn rebuild_runs_every_message_and_sends_only_what_the_old_consumer_did_not() {
    // "b" waits for a retry, the offset of "d" is not committed, and the third partition is new.
    let old = Group::new("old", &[3, 1]);
    old.consume(None, "b", &["abcd", "m"]).await;
    let new = old.renamed("new");
    new.consume(Some("old"), "", &["abcde", "mna", "x"]).await;
    assert_eq!(new.effects().await, ["abcdemnx", "abcdemnx"]);
}

#[tokio::test]
async fn rebuild_makes_no_hook_job_for_a_message_of_the_old_consumer() {
    let new = Group::new("new", &[2]);
    let hook = Jobs::builder(new.store.clone(), "failed").clock(new.clock.shared()).build().unwrap();
    let builder = einmal::__private::with_dead_letter_hook(new.builder(Some("old")), Some(&hook));
    let reject = |_: Context| std::future::ready(Err::<(), _>(Failure::reject("no rate")));
    let mut running = run(builder.build(new.store.clone(), reject).unwrap());
    new.deliver(&mut running, records(&["abc"])).await;
    new.stop(running).await;
    let counts = einmal::DedupStore::queue(&new.store).unwrap().look().await.unwrap();
    assert_eq!(counts.iter().find(|counts| counts.queue.as_str() == hook.name()).unwrap().waiting, 1);
}

#[tokio::test]
async fn recorded_position_outlasts_a_restart_durable_retries_and_the_brokers_offsets() {
    let new = Group::new("new", &[2, 1]);
    new.consume(Some("old"), "bc", &["abc"]).await;
    new.committed.lock().unwrap().clear();
    let mut running = new.start(Some("old"), "");
    new.deliver(&mut running, records(&["", "mn"])).await;
    drive(&new.clock, new.projection.wait_len(5)).await;
    new.stop(running).await;
    assert_eq!(new.effects().await, ["abcmn", "cn"]);
}

#[tokio::test]
async fn replicas_wait_for_a_position_and_until_the_old_consumer_has_stopped() {
    let old = Group::new("old", &[]);
    let (running, new) = (old.start(None, ""), old.renamed("new"));
    let mut replicas = [["abc", ""], ["", "mn"]].map(|log| {
        let mut replica = new.start(Some("old"), "");
        records(&log).into_iter().for_each(|delivery| _ = replica.source.push(delivery));
        replica
    });
    run_until(&old.clock, async || !health(&replicas[0]).ready).await;
    assert!(health(&replicas[0]).reasons.concat().contains("Check its name"));
    *old.committed.lock().unwrap() = vec![1, 0];
    advance_time(&old.clock, 40 * SECOND).await;
    assert_degraded(&replicas[0], &["\"old\"", "still running"]);
    assert_eq!(new.effects().await, ["", ""]);
    *old.committed.lock().unwrap() = vec![2, 1];
    old.stop(running).await;
    for replica in &mut replicas {
        new.deliver(replica, []).await;
        assert!(!health(replica).reasons.concat().contains("rebuild"));
    }
    assert_eq!(new.effects().await, ["abcmn", "cn"]);
}

#[tokio::test]
async fn restarted_rebuild_waits_while_the_workers_cannot_be_asked() {
    let old = Group::new("old", &[1]);
    old.renamed("new").consume(Some("old"), "", &["a"]).await;
    advance_time(&old.clock, 2 * MINUTE).await;
    let new = Group { store: FaultyStore::new(old.store.inner().clone()), ..old.renamed("new") };
    (1..100).for_each(|call| new.store.faults().at(Method::SettleMany, call, Fault::ErrorBefore));
    new.assert_refused(Rebuild::new("old"), "can't be asked").await;
}

#[tokio::test]
async fn rebuild_waits_while_the_old_position_moves() {
    let new = Group::new("new", &[1]);
    let mut running = new.start(Some("old"), "");
    records(&["abcdefghijk"]).into_iter().for_each(|delivery| _ = running.source.push(delivery));
    for offset in 2..=10 {
        advance_time(&new.clock, SECOND).await;
        *new.committed.lock().unwrap() = vec![offset];
    }
    new.deliver(&mut running, []).await;
    assert_eq!(new.effects().await, ["abcdefghijk", "k"]);
}

#[tokio::test]
async fn deployment_after_a_rollback_waits_and_records_the_position_again() {
    let old = Group::new("old", &[1, 1]);
    let new = old.renamed("new");
    new.consume(Some("old"), "", &["a"]).await;
    let mut rolled_back = old.start(None, "");
    advance_time(&old.clock, 5 * SECOND).await;
    let mut running = new.start(Some("old"), "");
    records(&["abc"]).into_iter().for_each(|delivery| _ = running.source.push(delivery));
    advance_time(&old.clock, 10 * SECOND).await;
    old.deliver(&mut rolled_back, [delivery_from(0, 1, "b")]).await;
    assert_eq!(new.effects().await, ["a", "b"]);
    assert_degraded(&running, &["still running"]);
    // The broker has forgotten the second partition. Only the new position covers "c" and "d".
    *old.committed.lock().unwrap() = vec![4];
    old.stop(rolled_back).await;
    new.deliver(&mut running, []).await;
    new.stop(running).await;
    new.committed.lock().unwrap().clear();
    new.consume(Some("old"), "", &["abcde", "mn"]).await;
    assert_eq!(new.effects().await, ["abcdemn", "ben"]);
}

#[tokio::test]
async fn rebuild_of_an_unfinished_rebuild_keeps_the_first_position() {
    let second = Group::new("second", &[3]);
    second.consume(Some("first"), "b", &["ab"]).await;
    *second.committed.lock().unwrap() = vec![2];
    let third = second.renamed("third");
    third.consume(Some("second"), "", &["abcd"]).await;
    assert_eq!(third.effects().await, ["abcd", "d"]);
}

#[tokio::test]
async fn old_messages_are_not_late_and_those_of_a_recreated_topic_are_sent() {
    let new = Group::new("new", &[2]);
    new.clock.advance(30 * 24 * 60 * MINUTE);
    let policy = Policy::builder().on_late(OnLate::DeadLetter).build().unwrap();
    let mut running = run(new.build(new.builder(Some("old")).policy(policy), "").unwrap());
    new.deliver(&mut running, sent_at(records(&["ab"]), START)).await;
    new.clock.advance(2 * MINUTE);
    new.deliver(&mut running, sent_at(records(&["x"]), new.clock.wall())).await;
    assert_eq!(new.effects().await, ["abx", "x"]);
}

#[tokio::test]
async fn batch_ends_at_the_position_and_its_jobs_producers_and_tasks_are_suppressed() {
    let new = Group::new("new", &[3]);
    let jobs = Jobs::builder(new.store.clone(), "jobs").build().unwrap();
    jobs.enqueue(Job::new("waiting", "")).await.unwrap();
    let producer = Producer::with_settings(new.store.clone(), outbox::outbox_settings(&new.clock)).unwrap();
    let state = (jobs.clone(), producer, new.projection.clone());
    let handler = move |batch: Vec<Context>| {
        let (jobs, producer, tasks) = state.clone();
        async move {
            let ids: String = batch.iter().map(|context| context.key().id().as_str()).collect();
            jobs.enqueue(Job::new(&ids, "")).await?;
            producer.send(&ids, message(&ids)).await?;
            if batch[0].is_rebuilding() {
                jobs.cancel("waiting").await?;
            }
            batch[0].after_completion(async move { tasks.append(ids) });
            Ok::<Answers, Failure>(batch.iter().map(|_| Ok(Reply::none())).collect())
        }
    };
    let mut running = run(new.builder(Some("old")).build_batch(new.store.clone(), handler).unwrap());
    new.deliver(&mut running, records(&["abcde"])).await;
    run_until_idle().await;
    assert_eq!(new.effects().await, ["de", "de"]);
    for (id, is_open) in [("abc", None), ("de", Some(true)), ("waiting", Some(true))] {
        assert_eq!(jobs.status(id).await.unwrap().map(|status| status.is_open()), is_open, "{id}");
    }
}

#[tokio::test]
async fn rebuild_that_could_not_work_is_refused() {
    let new = Group::new("new", &[]);
    for (rebuild, problem) in [
        (Rebuild::new("new"), "own scope"),
        (Rebuild::new("new").scope("old"), "a rewind destroys"),
        (Rebuild::new(""), "invalid scope"),
        (Rebuild::new("old").up_to([]), "at least one position"),
        (Rebuild::new("old").up_to([Position::in_log("typo", 0, 1)]), "that this consumer reads"),
    ] {
        let error = new.build(new.builder(None).rebuilds(rebuild), "").unwrap_err().to_string();
        assert!(error.contains(problem), "{error}");
    }
}

#[tokio::test]
async fn position_beyond_the_end_is_refused() {
    let new = Group::new("new", &[13]);
    let up_to = |partition, offset| Rebuild::new("old").up_to([Position::in_log("topic", partition, offset)]);
    new.assert_refused(up_to(0, 1200), "1200 is beyond the end (12)").await;
    new.assert_refused(up_to(7, 1), "partition 7").await;
    new.assert_refused("old".into(), "13 is beyond the end").await;
    let mut running = run(new.build(new.builder(None).rebuilds(up_to(0, 12)), "").unwrap());
    new.deliver(&mut running, records(&["abcdefghijklm"])).await;
    assert_eq!(new.effects().await[1], "m");
}

#[tokio::test]
async fn position_of_a_rewound_consumer_is_refused() {
    Group::new("new", &[0, 0]).assert_refused("old".into(), "ever reached to `Rebuild::up_to`").await;
}

#[tokio::test]
async fn replaced_consumer_is_reported_and_is_rebuilt_only_after_a_rollback() {
    let first = Group::new("a1", &[1]);
    first.renamed("a2").consume(Some("a1"), "", &["ab"]).await;
    first.renamed("a3").assert_refused("a1".into(), "\"a2\" has already replaced").await;
    first.renamed("a3").consume(Some("a2"), "", &["ab"]).await;
    first.renamed("a4").assert_refused("a1".into(), "\"a3\" has already replaced").await;
    let running = first.start(None, "");
    advance_time(&first.clock, 2 * SECOND).await;
    assert_degraded(&running, &["has replaced", "\"a3\""]);
    first.stop(running).await;
    *first.committed.lock().unwrap() = vec![3];
    let last = first.renamed("a4");
    last.consume(Some("a1"), "", &["abcd"]).await;
    assert_eq!(last.effects().await, ["abcd", "bd"]);
}

#[tokio::test]
async fn consumer_that_has_shut_down_does_not_count_as_running() {
    // As a rebuild, it asks for reports, and so stores its own.
    let old = Group::new("old", &[1]);
    let running = old.start(Some("first"), "");
    advance_time(&old.clock, 5 * SECOND).await;
    old.stop(running).await;
    let running = old.renamed("new").start(Some("old"), "");
    advance_time(&old.clock, SECOND).await;
    assert!(!health(&running).reasons.concat().contains("still running"));
}

#[tokio::test]
async fn rewind_is_reported_but_redeliveries_and_resent_messages_are_not() {
    // The first message is handled an hour before the second, and that an hour before the rest.
    for (from, is_resent, is_reported) in
        [(0, false, true), (1, false, true), (2, false, false), (1, true, false)]
    {
        let logs = Logs::default();
        // With a single subscriber, `tracing` caches the interest of whichever thread logs first.
        let [first, _second] = [(); 2].map(|()| logs.subscriber(tracing::Level::INFO));
        let _capture = tracing::dispatcher::set_default(&first);
        let (group, log) = (Group::new("ledger", &[]), records(&["abcdefghijklmn"]));
        let mut running = group.start(None, "");
        for part in [&log[..1], &log[1..2], &log[2..]] {
            group.deliver(&mut running, part.to_vec()).await;
            group.clock.advance(60 * MINUTE);
        }
        group.stop(running).await;
        let (mut running, at) = (group.start(None, ""), if is_resent { group.clock.wall() } else { START });
        group.deliver(&mut running, sent_at(log[from..].to_vec(), at)).await;
        advance_time(&group.clock, 2 * SECOND).await;
        assert_eq!(
            health(&running).reasons.concat().contains("`rebuilds`"),
            is_reported,
            "{from} {is_resent}"
        );
        assert_eq!(logs.count(&["`rebuilds`"]), usize::from(is_reported), "{}", logs.text());
        group.clock.advance(15 * MINUTE);
        run_until_idle().await;
        assert!(!health(&running).reasons.concat().contains("rewound"));
    }
}

impl Group {
    async fn read_and_crash(&self, deliveries: impl IntoIterator<Item = Delivery>) -> String {
        self.read_and_crash_with(None, deliveries).await
    }

    /// Starts a worker in which "x" hangs and "y" fails. Returns its health before it is killed.
    async fn read_and_crash_with(
        &self,
        retries: Option<DurableRetries>,
        deliveries: impl IntoIterator<Item = Delivery>,
    ) -> String {
        let handler = async |context: Context| match context.key().id().as_str() {
            "x" => std::future::pending().await,
            "y" => Err(Failure::retry_after(30 * SECOND)),
            _ => Ok(()),
        };
        let builder = WorkerBuilder::new(self.clone(), config(Lanes::None))
            .store_dead_letters()
            .durable_retries(retries);
        let mut running = run(builder.build(self.store.clone(), handler).unwrap());
        deliveries.into_iter().for_each(|delivery| _ = running.source.push(delivery));
        advance_time(&self.clock, 3 * SECOND).await;
        let reasons = health(&running).reasons.concat();
        running.kill().await;
        run_until_idle().await;
        reasons
    }
}

#[tokio::test]
async fn messages_whose_offsets_were_never_committed_are_no_rewind() {
    let mut reported = Vec::new();
    // Each case has the number of messages that each process reads, and the time before the last one starts.
    for (ids, lives, downtime) in [
        ("abcdefghijklx", &[13][..], SECOND),
        ("abcdefghijklx", &[13], 10 * MINUTE),
        ("yabcdefghijkl", &[7, 13], SECOND),
        ("yabcdefghijkl", &[7, 13], 10 * MINUTE),
    ] {
        for retries in [None, Some(DurableRetries::default())] {
            let group = Group::new("ledger", &[]);
            for &count in lives {
                group.clock.advance(10 * MINUTE);
                group.read_and_crash(sent_at(records(&[&ids[..count]]), START)).await;
            }
            group.clock.advance(downtime);
            if group.read_and_crash_with(retries, sent_at(records(&[ids]), START)).await.contains("rewound") {
                reported.push((ids, downtime, retries.is_some()));
            }
        }
    }
    assert_eq!(reported, []);
}

#[tokio::test]
async fn rewind_past_a_message_that_waits_in_the_store_is_reported() {
    let (retries, mut hidden) = (Some(DurableRetries::default()), Vec::new());
    // The retry of "y" is due only after the longer downtime.
    for downtime in [SECOND, 10 * MINUTE] {
        let (group, log) = (Group::new("ledger", &[]), || sent_at(records(&["aybcdefghijkl"]), START));
        group.read_and_crash_with(retries, log()).await;
        group.clock.advance(downtime);
        if !group.read_and_crash_with(retries, log()).await.contains("rewound") {
            hidden.push(downtime);
        }
    }
    assert!(hidden.is_empty(), "{hidden:?}");
}

#[tokio::test]
async fn rewind_after_a_crash_is_reported_with_the_messages_that_it_has_run() {
    let (group, log) = (Group::new("ledger", &[]), records(&["abcdefghijklmnx"]));
    group.read_and_crash(sent_at(log[..12].to_vec(), START)).await;
    group.clock.advance(60 * MINUTE);
    let later = group.clock.wall();
    group.read_and_crash(sent_at(log[14..].to_vec(), later)).await;
    // The store lacks "m" and "n", as a restored inbox does.
    let replay = sent_at(log[..12].to_vec(), START).chain(sent_at(log[12..].to_vec(), later));
    let reasons = group.read_and_crash(replay).await;
    assert!(reasons.contains("skipped 12 old messages as duplicates, and has run 2"), "{reasons}");
    assert!(reasons.contains("repairs a restored inbox"), "{reasons}");
}

#[tokio::test]
async fn step_does_not_repeat_its_effect_in_a_rebuild() {
    let old = Group::new("v1", &[1]);
    old.consume(None, "", &["a"]).await;
    let new = old.renamed("v2");
    let effects = new.projection.clone();
    let handler = move |context: Context| {
        let effects = effects.clone();
        async move {
            let charge = async |_| {
                effects.append(context.key().id().as_str());
                Ok::<_, Failure>(())
            };
            context.steps().run("charge", charge).await
        }
    };
    let mut running = run(new.builder(Some("v1")).build(new.store.clone(), handler).unwrap());
    new.deliver(&mut running, [delivery_from(0, 0, "a"), delivery_from(0, 1, "b")]).await;
    assert_eq!(new.projection.lines(), ["b"]);
}
