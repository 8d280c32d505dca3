//! A panic in user code outside the handler's body affects only its own message. The worker continues with the
//! others.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use einmal::worker::{Ack, Assignment, Incoming, Lanes, Summary, Worker, WorkerConfig};
use einmal::{
    Context, DeadLetter, DeadLetterError, DeadLetters, Delivery, Failure, IdSource, Idempotent, Identify,
    MemoryStore, Policy, Position, Scope, Settings,
};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

const POISON: &[u8] = b"poison";
/// Values for the parameter `publish_panics`.
const NO_PUBLISH_PANIC: usize = 0;
const ONE_PUBLISH_PANIC: usize = 1;
/// Values for the parameter `ack_panics`.
const ACK_SUCCEEDS: bool = false;
const ACK_PANICS: bool = true;

#[derive(Debug)]
struct PanickingDeadLetters {
    /// The number of `publish` calls that panic before one succeeds.
    panics: AtomicUsize,
}

#[async_trait]
impl DeadLetters for PanickingDeadLetters {
    async fn publish(&self, _: DeadLetter) -> Result<(), DeadLetterError> {
        let left = self.panics.try_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1));
        assert!(left.is_err(), "the destination panics");
        Ok(())
    }
}

/// An acknowledgement that panics if its flag is set.
struct MayPanic(bool);

impl Ack for MayPanic {
    fn settle(self) {
        assert!(!self.0, "the ack panics");
    }
}

struct PanicsWhenDropped;

impl Drop for PanicsWhenDropped {
    fn drop(&mut self) {
        panic!("the handler's value panics when it is dropped");
    }
}

#[derive(Debug)]
struct PanicsInDisplay;

impl fmt::Display for PanicsInDisplay {
    fn fmt(&self, _: &mut fmt::Formatter<'_>) -> fmt::Result {
        panic!("the error panics when it is formatted")
    }
}

impl std::error::Error for PanicsInDisplay {}

fn is_poison(context: &Context) -> bool {
    context.payload() == POISON
}

async fn succeeds(_: Context) -> Result<(), Failure> {
    Ok(())
}

async fn fails_with_error_that_panics(context: Context) -> Result<(), Failure> {
    if is_poison(&context) { Err(PanicsInDisplay.into()) } else { Ok(()) }
}

async fn never_ends_and_panics_when_dropped(context: Context) -> Result<(), Failure> {
    if is_poison(&context) {
        let _held = PanicsWhenDropped;
        std::future::pending::<()>().await;
    }
    Ok(())
}

async fn panics_with_a_payload_that_panics(context: Context) -> Result<(), Failure> {
    if is_poison(&context) {
        std::panic::panic_any(PanicsWhenDropped);
    }
    Ok(())
}

/// Runs a worker over three messages, of which the second makes the user's code panic.
async fn run_with_poison_message<H: einmal::Handler>(
    handler: H,
    lanes: Lanes,
    ids: IdSource,
    publish_panics: usize,
    ack_panics: bool,
) -> Summary {
    let policy = Policy::builder().max_attempts(1).time_limit(Duration::from_millis(20)).build().unwrap();
    let settings = Settings::new(Scope::new("panics").unwrap())
        .identify(Identify::new([ids]))
        .policy(policy)
        .dead_letters(Arc::new(PanickingDeadLetters { panics: AtomicUsize::new(publish_panics) }));
    let idempotent = Idempotent::new(MemoryStore::default(), handler, settings).unwrap();
    let worker = Worker::new(&idempotent, WorkerConfig { lanes, ..WorkerConfig::default() }).unwrap();
    let (send, receive) = mpsc::channel(4);
    for (offset, payload) in [b"before", POISON, b"behind"].into_iter().enumerate() {
        let position = Position::in_log("t", 0, i64::try_from(offset).unwrap());
        let delivery = Delivery::new(position, Some(Bytes::from_static(payload)));
        let ack = MayPanic(ack_panics && payload == POISON);
        send.send(Incoming { delivery, assignment: Assignment::default(), ack }).await.unwrap();
    }
    drop(send);
    worker.run(receive, CancellationToken::new()).await.unwrap()
}

async fn run_ordered_and_unordered<H: einmal::Handler + Copy>(
    handler: H,
    ids: IdSource,
    publish_panics: usize,
    ack_panics: bool,
) -> [Summary; 2] {
    [
        run_with_poison_message(handler, Lanes::Partition, ids.clone(), publish_panics, ack_panics).await,
        run_with_poison_message(handler, Lanes::None, ids, publish_panics, ack_panics).await,
    ]
}

#[tokio::test]
async fn panic_in_error_display_fails_only_its_message() {
    for summary in run_ordered_and_unordered(
        fails_with_error_that_panics,
        IdSource::Position,
        NO_PUBLISH_PANIC,
        ACK_SUCCEEDS,
    )
    .await
    {
        assert_eq!((summary.ran_ok, summary.ran_failed, summary.received), (2, 1, 3));
    }
}

#[tokio::test]
async fn panic_in_drop_of_timed_out_handler_fails_only_its_message() {
    for summary in run_ordered_and_unordered(
        never_ends_and_panics_when_dropped,
        IdSource::Position,
        NO_PUBLISH_PANIC,
        ACK_SUCCEEDS,
    )
    .await
    {
        assert_eq!((summary.ran_ok, summary.ran_failed, summary.received), (2, 1, 3));
    }
}

#[tokio::test]
async fn panic_in_drop_of_panic_payload_fails_only_its_message() {
    for summary in run_ordered_and_unordered(
        panics_with_a_payload_that_panics,
        IdSource::Position,
        NO_PUBLISH_PANIC,
        ACK_SUCCEEDS,
    )
    .await
    {
        assert_eq!((summary.ran_ok, summary.ran_failed, summary.received), (2, 1, 3));
    }
}

#[tokio::test]
async fn panic_in_id_function_rejects_only_its_message() {
    let ids = IdSource::custom(|delivery| {
        assert!(delivery.payload().is_some_and(|payload| &payload[..] != POISON), "no id");
        Some(delivery.position().to_string())
    });
    for summary in run_ordered_and_unordered(succeeds, ids, NO_PUBLISH_PANIC, ACK_SUCCEEDS).await {
        assert_eq!((summary.ran_ok, summary.rejected_before_claim, summary.received), (2, 1, 3));
    }
}

#[tokio::test]
async fn panic_in_dead_letter_publish_is_retried() {
    for summary in run_ordered_and_unordered(
        fails_with_error_that_panics,
        IdSource::Position,
        ONE_PUBLISH_PANIC,
        ACK_SUCCEEDS,
    )
    .await
    {
        // The second publish succeeds, and the handler does not run again.
        assert_eq!((summary.ran_ok, summary.dead_lettered_without_run, summary.received), (2, 1, 3));
    }
}

#[tokio::test]
async fn panic_in_ack_does_not_stop_the_worker() {
    for summary in run_ordered_and_unordered(succeeds, IdSource::Position, NO_PUBLISH_PANIC, ACK_PANICS).await
    {
        assert_eq!((summary.ran_ok, summary.received, summary.in_flight), (3, 3, 0));
    }
}
