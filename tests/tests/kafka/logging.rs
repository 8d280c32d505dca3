//! A worker's log.

use std::fs::File;

use einmal_tests::kafka::Topic;
use einmal_tests::log_broker::{id_of, is_rejected};
use einmal_tests::trial::Trial;

/// What a process writes to its log at the finest level, of messages that are handled, repeated and rejected.
#[tokio::test]
async fn log_names_messages_and_shows_no_payload() {
    const MESSAGES: usize = 400;
    let test = "log_names_messages_and_shows_no_payload";
    let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    topic.dead_letters().await.unwrap();
    topic.produce(0..MESSAGES).unwrap();
    let source = format!("{}/{}", topic.brokers, topic.name);
    let trial = Trial::new(env!("CARGO_BIN_EXE_kill-worker"), source, MESSAGES, "partition", "strict");
    let trial = trial.unwrap();
    let log = trial.place.0.join("log");
    // sled's own trace shows what it stores, as docs/running.md says.
    let told = ("trace,sled=warn", File::create(&log).unwrap());
    let mut child = trial.spawn_telling(None, Some(told)).unwrap();
    topic.until_committed(&mut child, MESSAGES).unwrap();
    drop(child.stdin.take());
    assert!(child.wait().unwrap().success());
    let log = std::fs::read_to_string(log).unwrap();
    assert!(log.contains("DEBUG") && log.contains("einmal_kafka"), "the log is there");
    assert!(!log.contains("payload of"), "a payload is in the log");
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
