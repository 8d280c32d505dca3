//! Checks what a Kafka worker writes to its log.

use einmal_tests::kafka::Topic;
use einmal_tests::kill_test::KillTest;

use crate::support::{check_log, trace_log};

/// Runs a worker at trace level on messages that succeed, are duplicates, or are rejected.
#[tokio::test]
async fn log_names_messages_and_shows_no_payload() {
    const MESSAGES: usize = 400;
    let test = "log_names_messages_and_shows_no_payload";
    let Some(topic) = Topic::for_test(test, 1, &[]).await.unwrap() else { return };
    topic.dead_letters().await.unwrap();
    topic.produce(0..MESSAGES).unwrap();
    let source = format!("{}/{}", topic.brokers, topic.name);
    let kill_test = KillTest::new(env!("CARGO_BIN_EXE_kill-worker"), source, MESSAGES, "partition", "strict");
    let kill_test = kill_test.unwrap();
    let log = trace_log(&kill_test, |child| topic.until_committed(child, MESSAGES).unwrap());
    assert!(log.contains("DEBUG") && log.contains("einmal_kafka"), "the adapter's log lines are missing");
    check_log(&log, MESSAGES);
}
