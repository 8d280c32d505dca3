//! A worker's log.

use std::fs::File;

use einmal_tests::amqp::Queue;
use einmal_tests::log_broker::{id_of, is_rejected};
use einmal_tests::trial::Trial;

/// What a process writes to its log at the finest level, of messages that are handled, repeated and rejected.
#[tokio::test]
async fn log_names_messages_and_shows_no_payload_or_password() {
    const MESSAGES: usize = 400;
    let test = "log_names_messages_and_shows_no_payload_or_password";
    let Some(queue) = Queue::for_test(test, einmal_amqp::Queues::quorum()).await.unwrap() else { return };
    queue.publish(0..MESSAGES).await.unwrap();
    let program = env!("CARGO_BIN_EXE_kill-worker");
    let trial = Trial::new(program, queue.source(), MESSAGES, "partition", "strict").unwrap();
    let log = trial.place.0.join("log");
    // sled's own trace shows what it stores, as docs/running.md says.
    let told = ("trace,sled=warn", File::create(&log).unwrap());
    let mut child = trial.spawn_telling(None, Some(told)).unwrap();
    trial.until_settled(&mut child).unwrap();
    drop(child.stdin.take());
    assert!(child.wait().unwrap().success());
    let log = std::fs::read_to_string(log).unwrap();
    assert!(log.contains("TRACE") && log.contains("lapin"), "the log is there");
    assert!(!log.contains("payload of"), "a payload is in the log");
    let password = queue.address.split(['/', ':', '@']).nth(4).unwrap();
    assert!(!log.contains(&format!("{password}@")) && !log.contains(&format!("\0{password}")), "a password");
    let rejected: Vec<_> = (0..MESSAGES).map(id_of).filter(|id| is_rejected(id)).collect();
    for id in rejected {
        for text in ["the handler rejected the message", "dead letter published"] {
            let of = |line: &&str| line.contains(text) && line.contains(&id);
            let line = log.lines().find(of).unwrap_or_else(|| panic!("{id}: no line \"{text}\""));
            let tells = |what| line.contains(what);
            assert!(["kill", "position=", "attempt"].into_iter().all(tells), "{line}");
        }
    }
}
