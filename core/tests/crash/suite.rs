//! The crash tests, compiled once for each database engine.
//!
//! Each test starts this test binary as a child process, which writes to a store and prints each confirmed write
//! until it dies. The test then reopens the store and checks its contents.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use einmal::claim::{
    Claim, ClaimAnswer, ClaimRequest, Rules, SettleAnswer, SettleRequest, Stage, Token, Transition,
};
use einmal::{
    DedupKey, DedupStore, DedupStoreExt, Durability, FailReason, MessageId, Scope, TransactionalStore,
    TxAnswer,
};

use super::{Config, Store};

/// The environment variables that tell the child process what to do, and where its store is.
const ROLE_VAR: &str = "EINMAL_TEST_ROLE";
const PATH_VAR: &str = "EINMAL_TEST_PATH";
/// The number of keys in one ordered group.
const GROUP_SIZE: u32 = 20;

fn key(id: impl ToString) -> DedupKey {
    DedupKey::new(Scope::new("orders").unwrap(), MessageId::new(id.to_string()).unwrap())
}

fn request(key: DedupKey) -> ClaimRequest {
    let hour = Duration::from_secs(3600);
    let rules = Rules {
        lease: hour,
        retention: 24 * hour,
        max_failures: 5,
        max_crashes: 2,
        max_delay: hour,
        max_result: 99,
    };
    ClaimRequest { key, token: Token::random(), fingerprint: None, rules, started: true, group: None }
}

async fn open(path: &Path) -> Store {
    Store::open(Config::new(path).unwrap()).await.unwrap()
}

async fn acquire(store: &Store, id: impl ToString) -> Claim {
    match store.claim(request(key(id))).await.unwrap() {
        ClaimAnswer::Acquired(claim) => claim,
        other => panic!("{other:?}"),
    }
}

async fn is_completed(store: &Store, id: &str) -> bool {
    matches!(store.claim(request(key(id))).await.unwrap(), ClaimAnswer::Completed(_))
}

fn child(role: &str, path: &Path) -> Command {
    let mut command = Command::new(std::env::current_exe().unwrap());
    // Test names do not include the crate name, so strip it from the module path.
    let test = concat!(module_path!(), "::child_process").split_once("::").unwrap().1;
    command.args(["--ignored", "--exact", test, "--nocapture"]).env(ROLE_VAR, role).env(PATH_VAR, path);
    command.stdout(Stdio::piped()).stderr(Stdio::null());
    command
}

/// Runs a child that aborts on its own, and returns the operations that it acknowledged.
fn run_until_abort(role: &str, path: &Path) -> Vec<String> {
    let output = child(role, path).output().unwrap();
    assert!(!output.status.success(), "the child was expected to abort");
    acknowledged(output.stdout.lines().map(Result::unwrap))
}

/// Kills a child after it has printed `min_lines` lines, and returns all operations that it acknowledged.
fn run_and_kill(role: &str, path: &Path, min_lines: usize) -> Vec<String> {
    let mut child = child(role, path).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
    let mut output = Vec::new();
    while output.len() < min_lines {
        output.push(lines.next().expect("the child must keep running until it is killed"));
    }
    child.kill().unwrap();
    output.extend(lines);
    child.wait().unwrap();
    acknowledged(output.into_iter())
}

fn acknowledged(lines: impl Iterator<Item = String>) -> Vec<String> {
    lines.filter_map(|line| line.strip_prefix("did ").map(str::to_owned)).collect()
}

fn acknowledge(detail: &str) {
    let mut out = std::io::stdout().lock();
    // Use a single write, so that a kill cannot leave half a line.
    out.write_all(format!("did {detail}\n").as_bytes()).unwrap();
    out.flush().unwrap();
}

/// The entry point of the child process.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "not a test: other tests start it as a child process"]
async fn child_process() {
    let (Ok(role), Ok(path)) = (std::env::var(ROLE_VAR), std::env::var(PATH_VAR)) else { return };
    println!();
    let store = open(Path::new(&path)).await;
    match role.as_str() {
        "complete one" => {
            let claim = acquire(&store, "one").await;
            store.complete(&claim, None).await.unwrap();
            std::process::abort();
        }
        "complete one, flushed" => {
            store.close().await.unwrap();
            let flush = Config::builder(&path).durability(Durability::Flush).build().unwrap();
            let store = Store::open(flush).await.unwrap();
            let claim = acquire(&store, "one").await;
            store.complete(&claim, None).await.unwrap();
            std::process::abort();
        }
        "start and die" => {
            let claim = acquire(&store, "poison").await;
            if claim.alone {
                store.started(&claim).await.unwrap();
            }
            acknowledge(&format!("{} {}", claim.counters.interruptions, claim.alone));
            std::process::abort();
        }
        "complete many" => {
            run_forever(move |id| {
                let store = store.clone();
                async move {
                    let claim = acquire(&store, &id).await;
                    assert!(matches!(store.complete(&claim, None).await, Ok(SettleAnswer::Applied(_))));
                }
            })
            .await;
        }
        "commit many" => {
            run_forever(move |id| {
                let store = store.clone();
                async move {
                    let claim = acquire(&store, &id).await;
                    let mut tx = store.begin(&claim).await.unwrap();
                    tx.put("by id", id.as_bytes(), "done").unwrap();
                    tx.append("log", id).unwrap();
                    let response = store.commit(tx, &claim, None).await.unwrap();
                    assert!(matches!(response, TxAnswer::Settled(SettleAnswer::Applied(_))));
                }
            })
            .await;
        }
        "complete groups" => {
            run_forever(move |id| {
                let store = store.clone();
                async move {
                    let grouped =
                        |index| ClaimRequest { group: Some(1), ..request(key(format!("{id}-{index}"))) };
                    let claims = store.claim_many((0..GROUP_SIZE).map(grouped).collect()).await;
                    let complete = |response| match response {
                        Ok(ClaimAnswer::Acquired(claim)) => SettleRequest {
                            claim,
                            verb: Transition::Complete { result: None },
                            group: Some(1),
                        },
                        other => panic!("{other:?}"),
                    };
                    let responses = store.settle_many(claims.into_iter().map(complete).collect()).await;
                    assert!(
                        responses.iter().all(|response| matches!(response, Ok(SettleAnswer::Applied(_))))
                    );
                }
            })
            .await;
        }
        other => panic!("{other}"),
    }
}

/// Runs `operation` in a loop on 16 tasks, each time with a new ID, and acknowledges each ID when it is done.
async fn run_forever<F: Future<Output = ()> + Send>(
    operation: impl Fn(String) -> F + Clone + Send + 'static,
) {
    let run = std::process::id();
    let tasks = (0..16).map(|task| {
        let operation = operation.clone();
        tokio::spawn(async move {
            for number in 0..u64::MAX {
                let id = format!("{run}-{task}-{number}");
                operation(id.clone()).await;
                acknowledge(&id);
            }
        })
    });
    for task in tasks.collect::<Vec<_>>() {
        task.await.unwrap();
    }
}

#[tokio::test]
async fn completion_survives_an_abort_right_after_it_returns() {
    let dir = tempfile::tempdir().unwrap();
    run_until_abort("complete one", dir.path());
    assert!(is_completed(&open(dir.path()).await, "one").await);
}

#[tokio::test]
async fn completion_with_flush_durability_survives_an_abort() {
    let dir = tempfile::tempdir().unwrap();
    run_until_abort("complete one, flushed", dir.path());
    assert!(is_completed(&open(dir.path()).await, "one").await);
}

#[tokio::test]
async fn every_acknowledged_completion_survives_a_kill() {
    let dir = tempfile::tempdir().unwrap();
    let mut all = Vec::new();
    for _ in 0..3 {
        all.extend(run_and_kill("complete many", dir.path(), 500));
        let store = open(dir.path()).await;
        for id in &all {
            assert!(is_completed(&store, id).await, "{id}");
        }
        assert!(store.stats().await.unwrap().keys >= all.len() as u64);
        store.close().await.unwrap();
    }
}

#[tokio::test]
async fn effect_and_outcome_survive_a_kill_together_or_not_at_all() {
    let dir = tempfile::tempdir().unwrap();
    let mut all = Vec::new();
    for _ in 0..3 {
        all.extend(run_and_kill("commit many", dir.path(), 300));
        let store = open(dir.path()).await;
        let (by_id, log) = (store.view("by id").unwrap(), store.view("log").unwrap());
        let (effects, appended) = (by_id.scan(None, 10_000).unwrap(), log.scan(None, 10_000).unwrap());
        assert!(effects.len() >= all.len() && effects.len() < 10_000);
        let mut logged: Vec<_> = appended.into_iter().map(|(_, id)| id).collect();
        logged.sort();
        assert_eq!(logged, effects.iter().map(|(id, _)| id.clone()).collect::<Vec<_>>());
        for (id, _) in &effects {
            assert!(
                is_completed(&store, std::str::from_utf8(id).unwrap()).await,
                "an effect without outcome"
            );
        }
        for id in &all {
            assert!(by_id.get(id.as_bytes()).unwrap().is_some(), "an outcome without effect: {id}");
        }
        store.close().await.unwrap();
    }
}

/// The durable outcomes of an ordered lane must always be a prefix of the lane.
#[tokio::test]
async fn a_group_is_durable_as_a_prefix_across_a_kill() {
    let dir = tempfile::tempdir().unwrap();
    for _ in 0..3 {
        let groups = run_and_kill("complete groups", dir.path(), 100);
        let store = open(dir.path()).await;
        // Check the acknowledged groups, and the group that each of the child's 16 tasks had in flight.
        let run = groups[0].split('-').next().unwrap().to_owned();
        let last = |task: u32| {
            let task_ids = groups.iter().filter_map(|id| id.strip_prefix(&format!("{run}-{task}-")));
            task_ids.map(|number| number.parse().unwrap()).max().map_or(0, |last: u64| last + 1)
        };
        let in_flight: Vec<_> = (0..16).map(|task| format!("{run}-{task}-{}", last(task))).collect();
        for id in &groups {
            assert!(
                is_completed(&store, &format!("{id}-{}", GROUP_SIZE - 1)).await,
                "{id} was acknowledged but is not completed"
            );
        }
        for id in groups.iter().chain(&in_flight) {
            let mut durable = Vec::new();
            for index in 0..GROUP_SIZE {
                durable.push(is_completed(&store, &format!("{id}-{index}")).await);
            }
            assert!(durable.is_sorted_by(|a, b| a >= b), "{id} has a gap: {durable:?}");
        }
        store.close().await.unwrap();
    }
}

/// A message that crashes its process must be detected, even though claims exist only in memory.
#[tokio::test]
async fn a_message_that_kills_its_process_ends_as_a_crash_loop() {
    let dir = tempfile::tempdir().unwrap();
    let runs: Vec<_> = (0..4).map(|_| run_until_abort("start and die", dir.path()).join("")).collect();
    // Each run prints its number of earlier interruptions, and whether the message runs in isolation.
    assert_eq!(runs, ["0 false", "1 false", "2 true", "3 true"]);
    let store = open(dir.path()).await;
    assert_eq!(store.expired_claims(9).await.unwrap().len(), 1);
    let claim = acquire(&store, "poison").await;
    assert_eq!(claim.stage, Stage::DeadLetter(FailReason::CrashLoop));
    assert_eq!((claim.counters.interruptions, claim.counters.crashes), (4, 2));
}
