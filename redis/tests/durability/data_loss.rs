//! Tests which confirmed outcomes each persistence setting loses when the server is killed or the power is cut.

use std::path::Path;

use einmal::DedupStore;
use einmal_services::wait::until_async;

use crate::common::Node;
use crate::disk::{OnDisk, has_loop_devices, signal};
use crate::helpers::{
    COMPLETED, WAIT_TIMEOUT, claim, claim_and_complete, connect, is_completed, spawn_completion,
};

on_redis_and_valkey!(
    crash_without_persistence_loses_everything,
    crash_with_snapshots_loses_outcomes_after_the_last_snapshot,
    aof_without_fsync_survives_a_kill_but_not_a_power_cut,
    everysec_without_wait_for_disk_survives_a_kill_but_not_a_power_cut,
    everysec_with_wait_for_disk_survives_a_power_cut_only_on_some_servers,
    appendfsync_always_loses_nothing,
    no_sync_while_saving_without_wait_for_disk_survives_a_kill_but_not_a_power_cut,
    no_sync_while_saving_with_wait_for_disk_confirms_only_after_the_sync,
);

const NO_SYNC_WHILE_SAVING: &str = "no-appendfsync-on-rewrite yes";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Crash {
    Kill,
    PowerCut,
}

impl Crash {
    /// Returns the kinds of crash that this machine can simulate.
    fn all() -> impl Iterator<Item = Self> {
        [Self::Kill].into_iter().chain(has_loop_devices().then_some(Self::PowerCut))
    }

    fn node(self, program: &Path, settings: &[&str]) -> Node {
        match self {
            Self::Kill => Node::start(program, settings),
            Self::PowerCut => Node::on_disk(program, settings),
        }
    }

    fn inflict(self, node: &mut Node, saving: Option<Saving>) {
        match self {
            Self::Kill => node.server.kill(),
            Self::PowerCut => node.cut_power(),
        }
        drop(saving);
        node.server.start().unwrap();
    }
}

/// A background save that never finishes. Drop kills its process, which would otherwise outlive the server and keep
/// its connections open.
struct Saving(u32);

impl Saving {
    async fn begin(node: &Node) -> Self {
        node.query::<()>("CONFIG SET rdb-key-save-delay 100000000").await;
        node.query::<()>("BGSAVE").await;
        let log = std::fs::read_to_string(node.folder.path().join("server.log")).unwrap();
        let (_, pid) = log.rsplit_once("Background saving started by pid ").unwrap();
        Self(pid.lines().next().unwrap().parse().unwrap())
    }
}

impl Drop for Saving {
    fn drop(&mut self) {
        signal("KILL", self.0);
    }
}

/// What the server does between the two outcomes that a test stores.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Between {
    Nothing,
    Snapshot,
    SavingBegins,
}

/// The server settings and store configuration under test.
#[derive(Clone, Copy)]
struct Setup<'a> {
    program: &'a Path,
    settings: &'a [&'a str],
    waits_for_disk: bool,
    between: Between,
}

impl<'a> Setup<'a> {
    const fn without_wait_for_disk(program: &'a Path, settings: &'a [&'a str]) -> Self {
        Self { program, settings, waits_for_disk: false, between: Between::Nothing }
    }

    /// Stores two outcomes, crashes the server, and returns whether each outcome survived.
    async fn survivors(self, crash: Crash) -> [bool; 2] {
        let mut node = crash.node(self.program, self.settings);
        let store = connect(node.config().wait_for_disk(self.waits_for_disk)).await.unwrap();
        let is_durable = store.capabilities().durable;
        claim_and_complete(&store, "early").await;
        if self.between == Between::Snapshot {
            node.query::<()>("SAVE").await;
        }
        let saving =
            if self.between == Between::SavingBegins { Some(Saving::begin(&node).await) } else { None };
        claim_and_complete(&store, "late").await;
        // With `everysec`, the server postpones writing its log while a sync is running, and responds all the same.
        if crash == Crash::Kill && !self.waits_for_disk && self.settings.contains(&"appendfsync everysec") {
            until_async("the AOF buffer to be written", WAIT_TIMEOUT, async || {
                node.info("aof_buffer_length").await == "0"
            })
            .await;
        }
        crash.inflict(&mut node, saving);
        // Use a new store, which would not refuse a server that has lost data.
        let store = connect(node.config().wait_for_disk(false)).await.unwrap();
        let survivors = [is_completed(&store, "early").await, is_completed(&store, "late").await];
        assert!(
            !is_durable || survivors == [true; 2],
            "the store reported itself as durable, but the survivors are {survivors:?}: {crash:?}"
        );
        survivors
    }

    /// A sync can happen just in time, so the power cut is repeated until the later outcome is lost.
    async fn assert_survives_a_kill_but_not_a_power_cut(self) {
        assert_eq!(self.survivors(Crash::Kill).await, [true; 2]);
        if !has_loop_devices() {
            return;
        }
        for _ in 0..10 {
            if let [_, false] = self.survivors(Crash::PowerCut).await {
                return;
            }
        }
        panic!("no power cut has lost anything");
    }

    async fn assert_survivors(self, survivors: [bool; 2]) {
        for crash in Crash::all() {
            assert_eq!(self.survivors(crash).await, survivors, "{crash:?}");
        }
    }
}

async fn crash_without_persistence_loses_everything(program: &Path) {
    Setup::without_wait_for_disk(program, &["appendonly no"]).assert_survivors([false; 2]).await;
}

async fn crash_with_snapshots_loses_outcomes_after_the_last_snapshot(program: &Path) {
    let setup = Setup::without_wait_for_disk(program, &["appendonly no", "save 3600 1"]);
    Setup { between: Between::Snapshot, ..setup }.assert_survivors([true, false]).await;
}

async fn aof_without_fsync_survives_a_kill_but_not_a_power_cut(program: &Path) {
    Setup::without_wait_for_disk(program, &["appendfsync no"])
        .assert_survives_a_kill_but_not_a_power_cut()
        .await;
}

async fn everysec_without_wait_for_disk_survives_a_kill_but_not_a_power_cut(program: &Path) {
    Setup::without_wait_for_disk(program, &["appendfsync everysec"])
        .assert_survives_a_kill_but_not_a_power_cut()
        .await;
}

/// With `everysec`, Valkey replies to `WAITAOF` before the sync.
async fn everysec_with_wait_for_disk_survives_a_power_cut_only_on_some_servers(program: &Path) {
    let setup =
        Setup { waits_for_disk: true, ..Setup::without_wait_for_disk(program, &["appendfsync everysec"]) };
    let node = Node::start(program, &[]);
    match (node.info("valkey_version").await.as_str(), node.info("redis_version").await) {
        ("", redis) if redis.starts_with("7.2.") => setup.assert_survivors([true; 2]).await,
        ("9.1.0", _) => setup.assert_survives_a_kill_but_not_a_power_cut().await,
        _ => assert_eq!(setup.survivors(Crash::Kill).await, [true; 2]),
    }
}

async fn appendfsync_always_loses_nothing(program: &Path) {
    for waits_for_disk in [true, false] {
        Setup { waits_for_disk, ..Setup::without_wait_for_disk(program, &[]) }
            .assert_survivors([true; 2])
            .await;
    }
}

async fn no_sync_while_saving_without_wait_for_disk_survives_a_kill_but_not_a_power_cut(program: &Path) {
    let setup = Setup::without_wait_for_disk(program, &[NO_SYNC_WHILE_SAVING]);
    Setup { between: Between::SavingBegins, ..setup }.assert_survives_a_kill_but_not_a_power_cut().await;
}

async fn no_sync_while_saving_with_wait_for_disk_confirms_only_after_the_sync(program: &Path) {
    for crash in Crash::all() {
        let mut node = crash.node(program, &[NO_SYNC_WHILE_SAVING]);
        let store = node.store().await;
        let saving = Saving::begin(&node).await;
        let outcome = spawn_completion(&store, &claim(&store, "a").await);
        assert!(node.blocks(&outcome, 1).await);
        drop(saving);
        assert_eq!(outcome.await.unwrap(), COMPLETED);
        crash.inflict(&mut node, None);
        assert!(is_completed(&store, "a").await, "{crash:?}");
    }
}
