//! Starts and stops a service in a child process, which must have no client left when it exits. A client that outlives
//! `main` can collide with OpenSSL's exit handler, which aborts the process.

use std::fs;
use std::net::TcpListener;
use std::process::Command;

use einmal::MemoryStore;
use einmal_app::{Kafka, Message, Sender, Service, State, handler};
use einmal_tests::kafka::{Topic, until};
use tokio_util::sync::CancellationToken;

/// The environment variable with the child's ending, brokers and topic.
const ARGUMENTS: &str = "EINMAL_TEST_EXIT";
const ENDINGS: [&str; 5] = ["busy", "starting", "fatal", "dropped", "unreachable"];

/// Returns the names of the running threads of the adapter and of librdkafka.
fn client_threads() -> Vec<String> {
    // The kernel can list a thread for a moment after it was joined.
    const PF_EXITING: u64 = 4;
    let names = fs::read_dir("/proc/self/task").unwrap().filter_map(|task| {
        let stat = fs::read_to_string(task.ok()?.path().join("stat")).ok()?;
        let (name, fields) = stat.split_once('(')?.1.rsplit_once(") ")?;
        let flags: u64 = fields.split(' ').nth(6).unwrap().parse().unwrap();
        (flags & PF_EXITING == 0).then(|| name.to_owned())
    });
    names.filter(|name| name.starts_with("einmal-kafka") || name.starts_with("rdk:")).collect()
}

async fn forward(State(has_run): State<CancellationToken>, out: Sender) -> anyhow::Result<()> {
    out.send(Message::to("out").payload("receipt".to_owned()))?;
    has_run.cancel();
    Ok(())
}

async fn serve(ending: &str, brokers: &str, topic: &str) {
    let kafka = Kafka::new(brokers);
    let group = format!("exit-{:016x}", rand::random::<u64>());
    // Frequent statistics make the probe create its client early.
    let mut consumer = kafka.subscribe(topic, &group).set("statistics.interval.ms", "20");
    if ending == "fatal" {
        consumer = consumer.set("group.protocol", "consumer").set("group.remote.assignor", "nonsense");
    }
    let has_run = CancellationToken::new();
    let service = Service::builder(MemoryStore::default())
        .consume(consumer, handler(forward).with_state(has_run.clone()))
        .destination("out", kafka.destination(format!("{topic}.dead-letter")).unwrap());
    let shutdown = async {
        match ending {
            "busy" => has_run.cancelled().await,
            "fatal" | "dropped" => std::future::pending().await,
            _ => {
                let has_started = || Ok(client_threads().iter().any(|name| name == "einmal-kafka"));
                until("the poll thread", has_started).await.unwrap();
            }
        }
    };
    tokio::select! {
        result = Box::pin(service.run_until(shutdown)) => assert_eq!(result.is_err(), ending == "fatal", "{result:?}"),
        () = has_run.cancelled(), if ending == "dropped" => {}
    }
}

#[test]
#[ignore = "the body of a child process"]
fn child() {
    let Ok(arguments) = std::env::var(ARGUMENTS) else { return };
    let arguments: Vec<_> = arguments.split(' ').collect();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(serve(arguments[0], arguments[1], arguments[2]));
    drop(runtime);
    assert_eq!(client_threads(), [""; 0]);
}

#[tokio::test]
async fn no_client_outlives_a_service_however_it_ends() {
    let test = "no_client_outlives_a_service_however_it_ends";
    let Some(topic) = Topic::for_test(test, 2, &[]).await.unwrap() else { return };
    topic.dead_letters().await.unwrap();
    topic.produce(0..200).unwrap();
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let silent_address = silent.local_addr().unwrap().to_string();
    let starts = if einmal_services::is_long_suite() { 300 } else { ENDINGS.len() };
    let mut failures = Vec::new();
    for ending in ENDINGS.into_iter().cycle().take(starts) {
        let brokers = if ending == "unreachable" { &silent_address } else { &topic.brokers };
        let output = Command::new(std::env::current_exe().unwrap())
            .args(["--ignored", "--exact", "exit::child"])
            .env(ARGUMENTS, format!("{ending} {brokers} {}", topic.name))
            .output()
            .unwrap();
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        if !output.status.success() || !text.contains("1 passed") {
            failures.push(format!("{ending}: {}{text}", output.status));
        }
    }
    assert!(failures.is_empty(), "{} of {starts} failed:\n{}", failures.len(), failures.concat());
}
