//! Checks what a RabbitMQ worker writes to its log.

use einmal_tests::amqp::Queue;
use einmal_tests::kill_test::KillTest;

use crate::support::{check_log, trace_log};

/// Runs a worker at trace level on messages that succeed, are duplicates, or are rejected.
#[tokio::test]
async fn log_names_messages_and_shows_no_payload_or_password() {
    const MESSAGES: usize = 400;
    let test = "log_names_messages_and_shows_no_payload_or_password";
    let Some(queue) = Queue::for_test(test, einmal_amqp::Queues::quorum()).await.unwrap() else { return };
    queue.publish(0..MESSAGES).await.unwrap();
    let program = env!("CARGO_BIN_EXE_kill-worker");
    let kill_test = KillTest::new(program, queue.source(), MESSAGES, "partition", "strict").unwrap();
    let log = trace_log(&kill_test, |child| kill_test.until_settled(child).unwrap());
    assert!(log.contains("TRACE") && log.contains("lapin"), "lapin's log lines are missing");
    let password = queue.address.split(['/', ':', '@']).nth(4).unwrap();
    assert!(
        !log.contains(&format!("{password}@")) && !log.contains(&format!("\0{password}")),
        "the password is in the log"
    );
    check_log(&log, MESSAGES);
}
