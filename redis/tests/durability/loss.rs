//! What each setting loses of the outcomes that were answered: when the process is killed, and when the power is cut.

use std::path::Path;

use einmal::DedupStore;

use crate::common::Node;
use crate::disk::{has_loop_devices, signal};
use crate::tools::{COMPLETED, claim, completing, connect, finish, is_done, until};

on_both!(
    without_persistence_all_is_lost,
    snapshots_lose_what_came_after_the_last,
    a_log_without_syncs_survives_a_kill_but_no_power_cut,
    everysec_not_waited_for_survives_a_kill_but_no_power_cut,
    everysec_waited_for_survives_a_power_cut_only_on_some_servers,
    always_loses_nothing,
    no_sync_while_saving_not_waited_for_survives_a_kill_but_no_power_cut,
    no_sync_while_saving_waited_for_answers_only_after_the_sync,
);

const NO_SYNC_WHILE_SAVING: &str = "no-appendfsync-on-rewrite yes";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Blow {
    Kill,
    PowerCut,
}

impl Blow {
    /// Those that can be dealt here.
    fn all() -> impl Iterator<Item = Self> {
        [Self::Kill].into_iter().chain(has_loop_devices().then_some(Self::PowerCut))
    }

    fn node(self, program: &Path, settings: &[&str]) -> Node {
        match self {
            Self::Kill => Node::start(program, settings),
            Self::PowerCut => Node::on_disk(program, settings),
        }
    }

    fn deal(self, node: &mut Node, saving: Option<Saving>) {
        match self {
            Self::Kill => node.server.kill(),
            Self::PowerCut => node.cut_power(),
        }
        drop(saving);
        node.server.start().unwrap();
    }
}

/// A snapshot that does not end. Its process would outlive a server that is killed, and keep its connections open.
struct Saving(u32);

impl Saving {
    async fn begin(node: &Node) -> Self {
        node.ask::<()>("CONFIG SET rdb-key-save-delay 100000000").await;
        node.ask::<()>("BGSAVE").await;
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

/// What happens between the two outcomes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Between {
    Nothing,
    Snapshot,
    SavingBegins,
}

#[derive(Clone, Copy)]
struct Line<'a> {
    program: &'a Path,
    settings: &'a [&'a str],
    waits: bool,
    between: Between,
}

impl<'a> Line<'a> {
    const fn not_waited_for(program: &'a Path, settings: &'a [&'a str]) -> Self {
        Self { program, settings, waits: false, between: Between::Nothing }
    }

    /// Whether the earlier and the later of two outcomes are there after the blow.
    async fn kept(self, blow: Blow) -> [bool; 2] {
        let mut node = blow.node(self.program, self.settings);
        let store = connect(node.config().wait_for_disk(self.waits)).await.unwrap();
        let is_durable = store.capabilities().durable;
        finish(&store, "early").await;
        if self.between == Between::Snapshot {
            node.ask::<()>("SAVE").await;
        }
        let saving =
            if self.between == Between::SavingBegins { Some(Saving::begin(&node).await) } else { None };
        finish(&store, "late").await;
        // With `everysec`, the server postpones writing its log while a sync is running, and responds all the same.
        if blow == Blow::Kill && !self.waits && self.settings.contains(&"appendfsync everysec") {
            until(async || node.info("aof_buffer_length").await == "0").await;
        }
        blow.deal(&mut node, saving);
        // A new process, which knows nothing of a loss.
        let store = connect(node.config().wait_for_disk(false)).await.unwrap();
        let kept = [is_done(&store, "early").await, is_done(&store, "late").await];
        assert!(
            !is_durable || kept == [true; 2],
            "it has called itself durable, and kept {kept:?}: {blow:?}"
        );
        kept
    }

    /// A sync can come just in time, so the power is cut until the later outcome is lost.
    async fn survives_a_kill_but_no_power_cut(self) {
        assert_eq!(self.kept(Blow::Kill).await, [true; 2]);
        if !has_loop_devices() {
            return;
        }
        for _ in 0..10 {
            if let [_, false] = self.kept(Blow::PowerCut).await {
                return;
            }
        }
        panic!("no power cut has lost anything");
    }

    async fn keeps(self, kept: [bool; 2]) {
        for blow in Blow::all() {
            assert_eq!(self.kept(blow).await, kept, "{blow:?}");
        }
    }
}

async fn without_persistence_all_is_lost(program: &Path) {
    Line::not_waited_for(program, &["appendonly no"]).keeps([false; 2]).await;
}

async fn snapshots_lose_what_came_after_the_last(program: &Path) {
    let line = Line::not_waited_for(program, &["appendonly no", "save 3600 1"]);
    Line { between: Between::Snapshot, ..line }.keeps([true, false]).await;
}

async fn a_log_without_syncs_survives_a_kill_but_no_power_cut(program: &Path) {
    Line::not_waited_for(program, &["appendfsync no"]).survives_a_kill_but_no_power_cut().await;
}

async fn everysec_not_waited_for_survives_a_kill_but_no_power_cut(program: &Path) {
    Line::not_waited_for(program, &["appendfsync everysec"]).survives_a_kill_but_no_power_cut().await;
}

/// Valkey answers `WAITAOF` before the sync.
async fn everysec_waited_for_survives_a_power_cut_only_on_some_servers(program: &Path) {
    let line = Line { waits: true, ..Line::not_waited_for(program, &["appendfsync everysec"]) };
    let node = Node::start(program, &[]);
    match (node.info("valkey_version").await.as_str(), node.info("redis_version").await) {
        ("", redis) if redis.starts_with("7.2.") => line.keeps([true; 2]).await,
        ("9.1.0", _) => line.survives_a_kill_but_no_power_cut().await,
        _ => assert_eq!(line.kept(Blow::Kill).await, [true; 2]),
    }
}

async fn always_loses_nothing(program: &Path) {
    for waits in [true, false] {
        Line { waits, ..Line::not_waited_for(program, &[]) }.keeps([true; 2]).await;
    }
}

async fn no_sync_while_saving_not_waited_for_survives_a_kill_but_no_power_cut(program: &Path) {
    let line = Line::not_waited_for(program, &[NO_SYNC_WHILE_SAVING]);
    Line { between: Between::SavingBegins, ..line }.survives_a_kill_but_no_power_cut().await;
}

async fn no_sync_while_saving_waited_for_answers_only_after_the_sync(program: &Path) {
    for blow in Blow::all() {
        let mut node = blow.node(program, &[NO_SYNC_WHILE_SAVING]);
        let store = node.store().await;
        let saving = Saving::begin(&node).await;
        let outcome = completing(&store, &claim(&store, "a").await);
        assert!(node.holds_up(&outcome, 1).await);
        drop(saving);
        assert_eq!(outcome.await.unwrap(), COMPLETED);
        blow.deal(&mut node, None);
        assert!(is_done(&store, "a").await, "{blow:?}");
    }
}
