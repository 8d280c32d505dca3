//! Checks that a Kafka message which crashes the worker on every attempt is dead-lettered as a crash loop.

use einmal_tests::crash_loop::{CrashLoop, POISON};
use einmal_tests::kafka::Topic;
use einmal_tests::kill_test::KillTest;
use einmal_tests::poison::CrashKind;
use rdkafka::Message;

use crate::dead_letters::header;
use crate::support::stop_gracefully;

async fn crash_loop(test: &str, crash_kind: CrashKind, lanes: &'static str) {
    const MESSAGES: usize = 600;
    let Some(topic) = Topic::for_test(test, 4, &[]).await.unwrap() else { return };
    let dead_letters = topic.dead_letters().await.unwrap();
    topic.produce(0..MESSAGES).unwrap();
    let source = format!("{}/{}", topic.brokers, topic.name);
    let kill_test =
        KillTest::new(env!("CARGO_BIN_EXE_kill-worker"), source, MESSAGES, lanes, "inbox").unwrap();
    let mut crash_loop = CrashLoop::begin(&kill_test, crash_kind).unwrap();
    crash_loop.die().unwrap();
    let mut last_worker = kill_test.spawn(None).unwrap();
    topic.until_committed(&mut last_worker, MESSAGES).unwrap();
    stop_gracefully(last_worker);
    crash_loop.check().await.unwrap();
    let arrived = topic.read(&dead_letters).unwrap();
    assert_eq!(arrived.len(), 1);
    assert_eq!(header(&arrived[0], "einmal-reason").as_deref(), Some("crash_loop"));
    assert_eq!(header(&arrived[0], "einmal-id").as_deref(), Some(POISON));
    assert_eq!(arrived[0].payload().unwrap(), format!("payload of {POISON}").as_bytes());
}

macro_rules! crash_loop_tests {
    ($($name:ident: $crash_kind:ident $lanes:literal;)*) => {$(
        #[tokio::test]
        async fn $name() {
            crash_loop(stringify!($name), CrashKind::$crash_kind, $lanes).await;
        }
    )*};
}

crash_loop_tests! {
    message_that_aborts_the_process_is_dead_lettered: Abort "none";
    message_that_overflows_the_stack_is_dead_lettered: StackOverflow "partition";
    message_that_exhausts_memory_is_dead_lettered: OutOfMemory "none";
}
