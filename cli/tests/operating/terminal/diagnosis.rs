//! Tests the commands that lead from an incident to its cause and to the right redrive.

use std::io::Read;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use einmal::jobs::{Job, Jobs};
use einmal::outbox::{Message, Producer};
use einmal::relay::{Destination, Outgoing, Relay, Undelivered};
use einmal::worker::{Worker, WorkerConfig};
use einmal::{
    Backoff, Context, Delivery, Failure, Idempotent, Policy, Position, Scope, Settings, SledConfig, SledStore,
};
use einmal_testkit::manual_source;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::output::{has_terminal, on_terminal};
use super::{PROGRAM, TestWorker, assert_contains, expect_exit, printed};
use crate::harness::until;

/// Returns the words of the table row that ends with `error`.
#[track_caller]
fn row<'a>(table: &'a str, error: &str) -> Vec<&'a str> {
    table.lines().find(|line| line.ends_with(error)).expect(table).split_whitespace().collect()
}

#[test]
fn groups_prompts_and_audit_log_name_each_error() {
    let mut worker = TestWorker::with_dead_letters(&[
        "cus_Xk81mQz0: HTTP 503 from 10.0.0.7",
        "cus_Pb27nRt4: HTTP 503 from 10.0.0.7",
        "cus_Lw93cVd5: HTTP 503 from 10.0.0.8",
        "cus_Hs46jYe1: HTTP 402",
    ]);
    let table = worker.expect_exit(0, "dead-letters");
    let rows = ["<host>", "10.0.0.7", "10.0.0.8", "HTTP 402"].map(|error| row(&table, error));
    assert_eq!(rows.each_ref().map(|row| row[1]), ["3", "2", "1", "1"], "{table}");
    for action in ["redrive", "archive"] {
        assert_contains(
            &worker.expect_exit(2, action),
            &[
                "3 × no rate for cus_<id>: HTTP 503",
                "1 × no rate for cus_Hs46jYe1: HTTP 402",
                "different groups",
            ],
        );
    }

    worker.fix();
    worker.expect_exit(0, &format!("retry --group {} --yes", rows[2][0]));
    assert_eq!(worker.effects(), ["cus_Lw93cVd5: HTTP 503 from 10.0.0.8"]);
    worker.stop();
    for line in ["audit", "replay status"] {
        assert_contains(&worker.expect_exit(0, line), &["HTTP 503"]);
    }
}

#[test]
fn printed_times_show_their_zone_and_are_accepted_in_another_zone() {
    let worker = TestWorker::with_dead_letters(&["a-1"]);
    let in_india = |line| expect_exit(0, worker.command(line).env("TZ", "IST-5:30"));
    let table = in_india("dead-letters");
    let words: Vec<_> = table.lines().nth(1).unwrap().split_whitespace().collect();
    let (first, last) = (words[4..7].join(" "), words[7..10].join(" "));
    assert!(first.ends_with("+05:30"), "{table}");
    let mut list = worker.command("dead-letters --list");
    assert_contains(
        &expect_exit(0, list.env("TZ", "UTC").args(["--since", &first, "--until", &last])),
        &["a-1"],
    );
    assert_contains(&in_india("get a-1"), &[&first]);
    assert_contains(&in_india("dead-letters --since 03:00"), &["Since: ", " 03:00:00 +05:30"]);
    assert_contains(&in_india("dead-letters --until 2026-12-27"), &["Until: 2026-12-27 23:59:59 +05:30"]);
    assert_contains(&expect_exit(0, worker.command("dead-letters --list --since").arg("2h ago")), &["a-1"]);
    assert_contains(&worker.expect_exit(2, "dead-letters --since soon"), &["03:00"]);
}

#[test]
fn get_shows_the_error_chain_of_each_attempt() {
    let worker = TestWorker::with_dead_letters(&[]);
    let _entered = worker.runtime.enter();
    let jobs = Jobs::builder(worker.sled.clone().unwrap(), "mail").build().unwrap();
    let backoff = Backoff { initial: Duration::from_millis(1), ..Backoff::default() };
    let policy = Policy::builder().max_attempts(2).backoff(backoff).build().unwrap();
    let handler = async |context: Context| {
        let cause = if context.attempt() == 1 { "timed out\x1b" } else { "connection refused" };
        Err::<(), _>(Failure::retry(anyhow::anyhow!(cause).context("sending the receipt")))
    };
    worker.run_jobs(jobs.worker().policy(policy).handle(handler).unwrap(), [Job::new("m-1", "")]);
    until("the dead letter", || worker.json(0, "dead-letters") != json!([]));
    let shown = worker.expect_exit(0, "get m-1");
    let (last, earlier) = shown.split_once("attempt 1").expect(&shown);
    assert_contains(last, &["attempt 2", "sending the receipt\n", "caused by      connection refused"]);
    assert_contains(earlier, &[r"caused by      timed out\u{1b}"]);
}

#[test]
fn force_forget_and_get_suggest_a_redrive_that_works_when_pasted() {
    let id = r"it's $HOME\";
    for line in ["force --yes orders", "forget --yes orders", "get"] {
        let worker = TestWorker::with_dead_letters(&[id, "other"]);
        worker.fix();
        let shown = expect_exit(0, worker.command(line).arg(id));
        let arguments = shown.lines().find_map(|line| line.strip_prefix("  einmal redrive")).expect(&shown);
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("\"$0\" redrive {arguments} --yes"), PROGRAM]);
        expect_exit(0, shell.env("EINMAL_STORE", &worker.address));
        assert_eq!(worker.effects(), [id]);
        assert!(
            !expect_exit(0, worker.command(line).arg(id)).contains("einmal redrive"),
            "it is completed now"
        );
    }
    let mut worker = TestWorker::with_dead_letters(&["a-1"]);
    assert_contains(&worker.expect_exit(2, "retry a-1"), &["--id ID"]);
    worker.stop();
    let offline = format!("force {} orders a-1", worker.address);
    assert_contains(&worker.expect_exit(0, &offline), &["redrive --scope orders --id a-1"]);
}

#[test]
fn many_dead_letters_are_streamed_with_progress_and_estimated_in_the_prompt() {
    const COUNT: usize = 3_000;
    let mut worker = TestWorker::with_dead_letters(&[]);
    assert_eq!(worker.json(0, "dead-letters --payload"), json!([]));
    for handle in (0..COUNT).map(|number| worker.push(format!("a-{number}"))).collect::<Vec<_>>() {
        worker.runtime.block_on(handle.wait());
    }
    assert_eq!(worker.json(0, "dead-letters --list").as_array().unwrap().len(), 100);
    let all = worker.json(0, "dead-letters --payload --all");
    assert_eq!(
        (all.as_array().unwrap().len(), &all[COUNT - 1]["payload"]["text"]),
        (COUNT, &json!("PAYLOAD\x1b"))
    );
    assert_eq!(worker.json(0, "audit")[0]["what"], "payloads of 3000 dead letters");
    assert_eq!(worker.expect_exit(0, "dead-letters --all").matches("no rate for").count(), COUNT);
    assert_contains(&worker.expect_exit(2, "redrive"), &["estimated from", "3000 will run"]);
    if has_terminal() {
        let (_, shown) = on_terminal(&worker, "$E redrive --dry-run", || "");
        assert_contains(&shown, &[" of 3000\x1b[K", "\r\x1b[KStore: ", "What will happen:"]);
    }

    let [mut abandoned, interrupted] = [(); 2].map(|()| {
        let mut command = worker.command("dead-letters --list --json --limit 3000");
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        child
    });
    drop(abandoned.stdout.take());
    assert!(abandoned.wait().unwrap().success());
    // The full pipe blocks the command. If it had read everything before printing, it would not need the store now.
    worker.stop();
    let output = interrupted.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(4));
    assert!(serde_json::from_slice::<Value>(&[b"[", &output.stdout[..]].concat()).unwrap_err().is_eof());
}

#[cfg(feature = "redis")]
#[test]
fn get_without_a_scope_scans_a_large_store_only_if_it_must() {
    use std::io::Write;

    use crate::harness::{Deployment, StoreKind};

    let Some(deployment) = Deployment::new(StoreKind::Redis) else { return };
    deployment.create_dead_letters(2);
    let url = url::Url::parse(&deployment.address).unwrap();
    let mut redis = std::net::TcpStream::connect(&*url.socket_addrs(|| None).unwrap()).unwrap();
    redis.write_all(b"EVAL \"for i = 1, 50000 do redis.call('SET', i, '') end\" 0\r\n").unwrap();
    redis.read_exact(&mut [0]).unwrap();
    for (line, code, stops_early) in [
        ("get order-1", 0, true),
        ("get order-1 --all-scopes", 0, false),
        ("get none", 1, true),
        ("get none --all-scopes", 1, false),
    ] {
        let shown = expect_exit(code, deployment.einmal(&[]).args(line.split(' ')));
        assert_eq!(shown.contains("only recently active scopes"), stops_early, "{line}: {shown}");
    }
}

#[test]
fn completions_need_no_store_and_complete_flags_in_bash() {
    for shell in ["zsh", "fish", "powershell"] {
        assert_contains(&expect_exit(0, Command::new(PROGRAM).args(["completions", shell])), &["run-now"]);
    }
    let script = r#"eval "$("$0" completions bash)"; COMP_WORDS=(einmal redrive --gr); COMP_CWORD=2
        _einmal einmal --gr redrive; echo "${COMPREPLY[@]}""#;
    assert_eq!(printed(&Command::new("bash").args(["-c", script, PROGRAM]).output().unwrap()), "--group\n");
}

struct DownUntil(Arc<AtomicBool>);

#[async_trait::async_trait]
impl Destination for DownUntil {
    async fn deliver(&self, _: &Outgoing) -> Result<(), Undelivered> {
        if self.0.load(Ordering::SeqCst) {
            Ok(())
        } else {
            Err(Undelivered::down("no route to ada@example.com"))
        }
    }
}

#[test]
fn destination_that_is_down_is_shown_until_it_recovers() {
    let test = TestWorker::with_dead_letters(&[]);
    test.runtime.block_on(async {
        let store = test.sled.clone().unwrap();
        Producer::new(store.clone(), ["uplink"]).unwrap().send("r-1", Message::to("uplink")).await.unwrap();
        let relay = Relay::builder(store)
            .destination("uplink", DownUntil(Arc::clone(&test.is_fixed)))
            .build()
            .unwrap();
        tokio::spawn(async move { relay.run(CancellationToken::new()).await });
    });
    for line in ["queue list", "queue list uplink", "stats"] {
        until(line, || {
            test.expect_exit(0, line).contains("\"uplink\" is down, so its messages wait: no route")
        });
    }
    assert_contains(&test.expect_exit(3, "erase ada@example.com --yes"), &["relay of \"uplink\""]);
    until("the next report", || test.json(0, "stats")["destination_outages"]["uplink"].is_string());
    test.fix();
    until("the outage to end", || !test.expect_exit(0, "stats").contains("is down"));
}

#[test]
fn store_of_a_webhook_suggests_the_full_id_and_no_broker() {
    let test = TestWorker::empty();
    test.runtime.block_on(async {
        let store = SledStore::open(SledConfig::new(&test.address).unwrap()).await.unwrap();
        let policy = Policy::builder().retention(Duration::from_secs(8 * 86_400)).build().unwrap();
        let settings =
            Settings::new(Scope::new("webhook:github/pushes").unwrap()).policy(policy).store_dead_letters();
        let handler =
            Idempotent::new(store.clone(), |_: Context| async { Ok::<_, Failure>(()) }, settings).unwrap();
        let (mut controller, source) = manual_source();
        let delivery = Delivery::new(Position::in_log("pushes", 0, 0), Some("{}".into()));
        drop(controller.push(delivery.with_headers(vec![("message-id".into(), Some("77/d2".into()))])));
        controller.end();
        let worker = Worker::new(&handler, WorkerConfig::default()).unwrap();
        worker.run(source, CancellationToken::new()).await.unwrap();
        store.close().await.unwrap();
    });
    let suggestion = "get webhook:github/pushes 77/d2";
    for line in ["get d2", "get webhook:github/pushes d2", "force webhook:github/pushes d2 --yes"] {
        assert_contains(&test.expect_exit(1, line), &[suggestion]);
    }
    assert_contains(&test.expect_exit(1, "get d3"), &["never delivered"]);
    assert_contains(&test.expect_exit(0, suggestion), &["(in 8d)"]);
    assert!(!test.expect_exit(0, "dead-letters").contains("collect"));
    let export = format!("export {0} --to {0}.export", test.address);
    assert_contains(&test.expect_exit(0, &export), &["exported 1 record and"]);
}
