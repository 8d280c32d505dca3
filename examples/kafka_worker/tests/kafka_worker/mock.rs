//! Tests of `kafka_worker` against librdkafka's mock cluster, or without a broker.

use rdkafka::mocking::MockCluster;
use rdkafka::producer::DefaultProducerContext;
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

use crate::support::{Group, PARTITIONS, Worker, ledger, produce, program, run_program, start};

const TOPIC: &str = "payments";

struct Fixture {
    _cluster: MockCluster<'static, DefaultProducerContext>,
    brokers: String,
    group: Group,
    folder: TempDir,
}

impl Fixture {
    fn new() -> Self {
        let cluster = MockCluster::new(1).unwrap();
        for topic in [TOPIC, "payments.dead-letter"] {
            cluster.create_topic(topic, PARTITIONS, 1).unwrap();
        }
        let brokers = cluster.bootstrap_servers();
        let group = Group::new(&brokers, TOPIC);
        Self { _cluster: cluster, brokers, group, folder: tempfile::tempdir().unwrap() }
    }

    fn path(&self, name: &str) -> String {
        self.folder.path().join(name).to_str().unwrap().to_owned()
    }

    fn start(&self, extra_args: &[&str]) -> Worker {
        start(&self.brokers, TOPIC, self.folder.path(), extra_args)
    }

    fn until_committed(&self, worker: &mut Worker, messages: usize) {
        worker.until("all offsets to be committed", |_| self.group.committed() == messages);
    }
}

#[test]
fn each_payment_is_booked_once_and_rejections_are_counted() {
    let fixture = Fixture::new();
    let produced = produce(&fixture.brokers, TOPIC, &["--count", "2000", "--bad", "2", "--seed", "5"]);
    let bookings = produced["bookings"].as_u64().unwrap();
    // By default, 30 % of the messages are duplicates, so 1,400 of the 2,000 are distinct payments.
    assert!(bookings < 1400, "no payment is invalid: {produced}");
    let ledger_file = fixture.path("ledger");
    let extra_args = ["--ledger", &ledger_file, "--fail-rate", "5", "--attempts", "50", "--backoff", "10ms"];
    let mut worker = fixture.start(&extra_args);
    fixture.until_committed(&mut worker, 2000);
    // A failed message is committed when it has moved into the store, and is received again from there.
    worker.until("the retries to finish", |worker| {
        let page = worker.metrics();
        let finished = page.sum("einmal_answered_total", "answer=\"ran_ok\"")
            + page.sum("einmal_dead_lettered_total", "");
        finished == 1400 && page.sum("einmal_in_flight", "") == 0
    });
    let progress = format!("received {} | ", worker.metrics().received());
    worker.until("a progress line with all messages", |worker| worker.has_logged(&progress));
    assert_eq!(worker.get("/health").unwrap().0, 200);
    let page = worker.metrics();
    assert!(page.sum("einmal_runs_total", "") > 1400, "no attempt failed:\n{}", page.0);
    assert_eq!(page.sum("einmal_dead_lettered_total", "reason=\"rejected\""), 1400 - bookings);

    let counts = worker.shut_down(Signal::TERM);
    page.assert_matches_counts(&counts);
    assert!(counts["received"].as_u64().unwrap() > 2000 && counts["ran_ok"] == bookings, "{counts}");
    let (ids, cents) = ledger(ledger_file.as_ref());
    assert!(ids.values().all(|times| *times == 1), "{ids:?}");
    assert_eq!((ids.len() as u64, Some(cents)), (bookings, produced["cents"].as_i64()));
}

#[test]
fn killed_inbox_worker_books_each_payment_once() {
    let fixture = Fixture::new();
    let produced = produce(&fixture.brokers, TOPIC, &["--count", "2000"]);
    let mut worker = fixture.start(&["--inbox", "--slow", "5ms"]);
    worker.until("work in flight", |worker| {
        let page = worker.metrics();
        page.finished_deliveries() > 200 && page.received() > page.finished_deliveries()
    });
    worker.signal(Signal::KILL);
    // A process that a signal has killed has no exit code.
    assert_eq!(worker.wait_for_exit().0, None);

    let mut worker = fixture.start(&["--inbox"]);
    fixture.until_committed(&mut worker, 2000);
    let store = fixture.path("store");
    let running = run_program(&["accounts", "--store", &store]);
    assert_eq!(running.status.code(), Some(1), "only one process can open the store");
    let stderr = String::from_utf8(running.stderr).unwrap();
    assert!(stderr.contains("is open elsewhere; stop the other process first\n"), "{stderr}");
    worker.shut_down(Signal::INT);
    // A closed pipe, as after `| head`, is not an error.
    let (unread, stdout) = std::io::pipe().unwrap();
    drop(unread);
    assert!(program().args(["accounts", "--store", &store]).stdout(stdout).status().unwrap().success());
    let output = run_program(&["accounts", "--store", &store]);
    let lines = String::from_utf8(output.stdout).unwrap();
    let lines: Vec<Value> = lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let sum = |name| lines.iter().map(|line| line[name].as_i64().unwrap()).sum::<i64>();
    assert_eq!(produced["bookings"], sum("bookings"));
    assert_eq!(produced["cents"], sum("cents"));
}

#[test]
fn second_signal_exits_immediately() {
    let fixture = Fixture::new();
    produce(&fixture.brokers, TOPIC, &["--count", "10"]);
    let mut worker = fixture.start(&["--slow", "1h", "--drain", "1h"]);
    worker.until("a handler to start", |worker| worker.metrics().sum("einmal_runs_total", "") > 0);
    worker.signal(Signal::INT);
    // `timeout` sends its signal twice: to the process, and to its process group. That counts as one signal.
    worker.signal(Signal::INT);
    worker.until("the first signal to be logged", |worker| {
        worker.has_logged("send another signal to exit immediately")
    });
    worker.signal(Signal::TERM);
    assert_eq!(worker.wait_for_exit().0, Some(130));
}

/// Nothing listens at the address. The worker is not ready, but it is live, because the client keeps retrying.
#[test]
fn unreachable_broker_fails_only_readiness_and_logs_no_secrets() {
    let folder = tempfile::tempdir().unwrap();
    let properties = folder.path().join("client.properties");
    let secrets = "security.protocol=sasl_plaintext\nsasl.mechanism=PLAIN\nsasl.password=hunter2\n";
    std::fs::write(&properties, secrets).unwrap();
    let mut command = program();
    command.args(["consume", "--brokers", "127.0.0.1:1", "--json", "--metrics", "127.0.0.1:0"]);
    command.args(["--report-every", "1s", "--set", "sasl.username=hunter2"]);
    command.arg("--store").arg(folder.path().join("store")).arg("--properties").arg(&properties);
    let mut worker = Worker::spawn(command.env("RUST_LOG", "debug"));
    worker.until("the settings in the log", |worker| worker.has_logged("sasl.password"));
    let mut last = String::new();
    worker.until("the readiness check to fail", |worker| {
        last = format!("{:?}", worker.get("/health"));
        last.starts_with("Some((503")
    });
    assert!(last.contains("Kafka"), "{last}");
    assert_eq!(worker.get("/live").unwrap().0, 200);
    worker.until("the progress line to report the issue", |worker| {
        let log = worker.log.lock().unwrap();
        log.lines()
            .any(|line| line.starts_with("the Kafka client reports") && line.contains("| received 0 |"))
    });
    let log = worker.log.clone();
    worker.signal(Signal::TERM);
    let (code, out) = worker.wait_for_exit();
    let log = log.lock().unwrap();
    assert!(log.contains("sasl.password") && !log.contains("hunter2") && !out.contains("hunter2"));
    assert_eq!(code, Some(0), "{out}");
}

#[test]
fn invalid_settings_exit_with_2_and_other_failures_with_1() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store").to_str().unwrap().to_owned();
    let consume = |extra_args: &[&str]| {
        let output =
            run_program(&[&["consume", "--brokers", "127.0.0.1:1", "--store", &store], extra_args].concat());
        (output.status.code(), String::from_utf8(output.stderr).unwrap())
    };
    for (extra_args, text) in [
        (["--set", "enable.auto.commit=true"], "enable.auto.commit"),
        (["--set", "sasl.pasword=hunter2"], "`sasl.pasword`"),
        (["--set", "hunter2"], "--set number 1"),
        (["--lease", "0s"], "lease"),
        (["--group", ""], "group"),
        (["--slow", "1"], "time unit needed"),
        (["--fail-rate", "101"], "0..=100"),
    ] {
        let (code, stderr) = consume(&extra_args);
        assert!(
            code == Some(2) && stderr.contains(text) && !stderr.contains("hunter2"),
            "{extra_args:?}: {stderr}"
        );
    }
    let (code, stderr) = consume(&["--ledger", "/nowhere/ledger"]);
    assert!(code == Some(1) && stderr.contains("the ledger /nowhere/ledger"), "{stderr}");
}
