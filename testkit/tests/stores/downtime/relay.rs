//! A relay finds messages that have passed their maximum age while it was not running.

use std::time::Duration;

use einmal::outbox::{Message, Outbox, Sender};
use einmal::relay::{DeliveryPolicy, Destination, Outgoing, Relay, Undelivered};
use einmal::store::queue::{ListKind, QueueName};
use einmal::{Clock, DedupStore, Idempotent, MemoryConfig, MemoryStore, Scope, Settings};
use einmal_testkit::ManualClock;
use tokio_util::sync::CancellationToken;

use super::{DAY, HOUR, MINUTE, key};

const AGE: Duration = DAY.saturating_mul(30);

struct Uplink {
    clock: ManualClock,
    error: Undelivered,
    outage: Duration,
    policy: DeliveryPolicy,
    max_per_address: Option<usize>,
}

#[async_trait::async_trait]
impl Destination for Uplink {
    fn policy(&self) -> DeliveryPolicy {
        self.policy
    }

    fn max_per_address(&self) -> Option<usize> {
        self.max_per_address
    }

    async fn deliver(&self, _: &Outgoing) -> Result<(), Undelivered> {
        if self.clock.monotonic() < AGE + self.outage { Err(self.error.clone()) } else { Ok(()) }
    }
}

fn uplink(error: Undelivered, outage: Duration) -> Uplink {
    let policy = DeliveryPolicy { max_attempts: u32::MAX, ..DeliveryPolicy::default() };
    Uplink { clock: ManualClock::new(), error, outage, policy, max_per_address: None }
}

/// Relays three old messages, and returns how many of them became dead letters.
async fn dead_letters(uplink: Uplink) -> usize {
    let clock = uplink.clock.clone();
    let store = MemoryStore::new(MemoryConfig::default(), clock.shared());
    let settings = Settings::new(Scope::new("sensors").unwrap()).outbox(Outbox::new(["out"]));
    let send = async |sender: Sender| {
        (0..3).try_for_each(|_| sender.send(Message::to("out").payload("reading")).map(drop))
    };
    let idempotent = Idempotent::without_handler(store.clone(), settings).unwrap();
    let _ = idempotent.run_sending(&key("a"), None, send).await.unwrap();
    clock.advance(AGE);
    let relay = Relay::builder(store.clone()).clock(clock.shared());
    let relay = relay.destination("out", uplink).build().unwrap();
    let task = tokio::spawn(async move { relay.run(CancellationToken::new()).await });
    let name = QueueName::new("out").unwrap();
    let count = async |kind| store.queue().unwrap().list(&name, kind, None, 9).await.unwrap().entries.len();
    assert_eq!(count(ListKind::Waiting).await, 3);
    while count(ListKind::Waiting).await > 0 {
        assert!(clock.monotonic() < AGE + HOUR, "the queue is never empty");
        for _ in 0..8 {
            tokio::task::yield_now().await;
        }
        clock.advance_to_next();
    }
    task.abort();
    count(ListKind::Dead).await
}

#[tokio::test]
async fn default_age_ends_only_retries_that_keep_failing() {
    for error in [Undelivered::down("x"), Undelivered::postponed("x"), Undelivered::failed("x")] {
        for (outage, dead) in [(Duration::ZERO, 0), (2 * MINUTE, 0), (DAY, 3)] {
            // Only a destination with independent addresses gives up during an outage.
            let uplink = Uplink { max_per_address: Some(4), ..uplink(error.clone(), outage) };
            let actual = dead_letters(uplink).await;
            assert_eq!(actual, dead, "{error:?} for {outage:?}");
        }
    }
}

#[tokio::test]
async fn relay_outlasts_an_unavailable_uplink() {
    for error in [Undelivered::down("x"), Undelivered::postponed("x")] {
        assert_eq!(dead_letters(uplink(error, 20 * MINUTE)).await, 0);
    }
}

#[tokio::test]
async fn relay_gives_up_at_a_deadline_a_refusal_or_a_lost_address() {
    // This is also the default age, but a value that is set is a deadline.
    let policy = DeliveryPolicy { max_age: Some(7 * DAY), ..DeliveryPolicy::default() };
    for uplink in [
        Uplink { policy, ..uplink(Undelivered::down("x"), Duration::ZERO) },
        uplink(Undelivered::failed("x"), DAY),
        Uplink { max_per_address: Some(4), ..uplink(Undelivered::postponed("x"), DAY) },
    ] {
        assert_eq!(dead_letters(uplink).await, 3);
    }
}
