//! Tests of events that have a known ID but different content.

use std::future::ready;

use einmal::DedupStore;
use einmal::claim::Phase;
use einmal::format::JsonArray;
use einmal::jobs::JobWorker;
use einmal::operator::{Actor, Filter, Operator, RedriveOptions};
use einmal_test_support::worker::{Journal, advance_time, drive};
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

use super::compatibility::{hex, sha256};
use super::*;

/// Every provider in these tests finds the same ID in these bodies.
const PAID: &str = r#"{"specversion":"1.0","source":"s","id":"1","type":"paid"}"#;
const REORDERED: &str = r#"{"type": "paid", "id": "1", "source": "s", "specversion": "1.0"}"#;
const WITH_TIME: &str = r#"{"specversion":"1.0","source":"s","id":"1","type":"paid","time":"later"}"#;
const REFUNDED: &str = r#"{"specversion":"1.0","source":"s","id":"1","type":"refunded"}"#;
const FAILS: &str = r#"{"specversion":"1.0","source":"s","id":"1","type":"fails"}"#;

fn custom() -> Provider {
    Provider::custom("acme", |webhook| Ok(Verified::Event(webhook.id_at("/id"))))
}

fn one_sender(provider: Provider) -> WebhookReceiverBuilder {
    WebhookReceiver::builder(provider.tolerance(Duration::MAX), "orders")
}

fn one_tenant(provider: Provider) -> WebhookReceiverBuilder {
    let provider = provider.tolerance(Duration::MAX);
    WebhookReceiver::per_tenant("orders", |_| Some("ada".into()), move |_| ready(Ok(Some(provider.clone()))))
}

const BUILDERS: [fn(Provider) -> WebhookReceiverBuilder; 2] = [one_sender, one_tenant];

/// Returns a request that every provider with the secret `hush!` accepts.
fn request(body: &str) -> Request<Full<Bytes>> {
    let signature = STANDARD.encode(sha256("hush!", &format!("1.1.{body}")));
    Request::post("/")
        .header("content-type", "application/cloudevents+json")
        .header("authorization", "Bearer hush!")
        .header("webhook-id", "1")
        .header("webhook-timestamp", "1")
        .header("webhook-signature", format!("v1,{signature}"))
        .header("stripe-signature", format!("t=1,v1={}", hex(sha256("hush!", &format!("1.{body}")))))
        // A sender must not be able to choose the comparison.
        .header("webhook-compared-as", "json")
        .body(Full::from(body.to_owned()))
        .unwrap()
}

/// A store that several receivers share. Their handler runs a step, and then fails for [`FAILS`].
struct Shop {
    clock: ManualClock,
    store: TestStore,
    steps: Journal,
    handled: Journal,
}

impl Shop {
    fn new() -> Self {
        let clock = ManualClock::new();
        Self { store: store(&clock), clock, steps: Journal::default(), handled: Journal::default() }
    }

    fn handler(&self) -> impl einmal::Handler + use<> {
        let (steps, handled) = (self.steps.clone(), self.handled.clone());
        move |context: Context| {
            let (steps, handled) = (steps.clone(), handled.clone());
            async move {
                let charge = move |_| async move {
                    steps.append("charge");
                    Ok::<_, std::io::Error>(())
                };
                context.steps().run("charge", charge).await?;
                if context.payload() == FAILS.as_bytes() {
                    return Err(Failure::retry_after(Duration::ZERO));
                }
                handled.append(String::from_utf8_lossy(context.payload()).into_owned());
                Ok(())
            }
        }
    }

    fn waiting(&self, builder: WebhookReceiverBuilder) -> WebhookReceiver {
        builder.clock(self.clock.shared()).build(self.store.clone(), self.handler()).unwrap()
    }

    fn accepting(&self, builder: WebhookReceiverBuilder) -> (WebhookReceiver, JobWorker) {
        builder.clock(self.clock.shared()).build_accepting(self.store.clone(), self.handler()).unwrap()
    }

    async fn post(&self, receiver: &WebhookReceiver, bodies: &[&str]) -> Vec<u16> {
        let mut statuses = Vec::new();
        for body in bodies {
            let response = drive(&self.clock, receiver.clone().oneshot(request(body))).await;
            statuses.push(response.unwrap().status().as_u16());
        }
        statuses
    }
}

fn conflicts(dead_letters: &MemoryDeadLetters) -> Vec<Bytes> {
    let published = dead_letters.published();
    assert!(published.iter().all(|dead_letter| dead_letter.reason.code() == "conflict"), "{published:?}");
    published.iter().map(|dead_letter| dead_letter.delivery.payload().unwrap().clone()).collect()
}

#[tokio::test]
async fn provider_decides_what_conflicts_in_both_modes_and_for_tenants() {
    let as_json = &[WITH_TIME, REFUNDED][..];
    for (provider, expected) in [
        (Provider::standard_webhooks(["hush!"]), as_json),
        (Provider::svix(["hush!"]), as_json),
        (Provider::event_grid(["hush!"]), as_json),
        (Ok(custom()), as_json),
        (Provider::cloud_events(["hush!"]), &[REFUNDED]),
        (Ok(Provider::cloud_events_from_anyone()), &[REFUNDED]),
        (Provider::stripe(["hush!"]), &[]),
    ] {
        let provider = provider.unwrap();
        for new_builder in BUILDERS {
            let shop = Shop::new();
            // Accept mode finds the record that wait mode has written.
            for accepts in [false, true] {
                let dead_letters = MemoryDeadLetters::default();
                let builder = new_builder(provider.clone()).dead_letters(dead_letters.clone());
                let receiver = if accepts { shop.accepting(builder).0 } else { shop.waiting(builder) };
                assert_eq!(shop.post(&receiver, &[PAID, REORDERED, WITH_TIME, REFUNDED]).await, [200; 4]);
                assert_eq!(conflicts(&dead_letters), expected, "{provider:?}, accepts: {accepts}");
            }
            assert_eq!(shop.handled.lines(), [PAID]);
        }
    }
}

#[tokio::test]
async fn changed_retry_runs_without_dead_letters_until_a_delivery_has_completed() {
    for new_builder in BUILDERS {
        let shop = Shop::new();
        let receiver = shop.waiting(new_builder(custom()));
        assert_eq!(shop.post(&receiver, &[FAILS, PAID, REFUNDED]).await, [500, 200, 422]);
        assert_eq!(shop.handled.lines(), [PAID]);
        assert_eq!(shop.steps.lines(), ["charge"], "the retry must skip the finished step");
    }
}

/// Otherwise a crash in its handler would not count as an interruption.
#[tokio::test]
async fn changed_retry_is_recorded_as_started() {
    let shop = Shop::new();
    assert_eq!(shop.post(&shop.waiting(one_sender(custom())), &[FAILS]).await, [500]);
    let store = shop.store.clone();
    let handler = move |context: Context| {
        let store = store.clone();
        async move {
            let record = store.get(context.key()).await.unwrap().unwrap();
            assert!(matches!(record.phase, Phase::InProgress { started: true, .. }), "{record:?}");
            Ok::<_, Failure>(())
        }
    };
    let receiver =
        one_sender(custom()).clock(shop.clock.shared()).build(shop.store.clone(), handler).unwrap();
    assert_eq!(shop.post(&receiver, &[PAID]).await, [200]);
}

#[tokio::test]
async fn changed_retry_is_dead_lettered_if_there_is_a_queue() {
    let (shop, dead_letters) = (Shop::new(), MemoryDeadLetters::default());
    let receiver = shop.waiting(one_sender(custom()).dead_letters(dead_letters.clone()));
    assert_eq!(shop.post(&receiver, &[FAILS, PAID]).await, [500, 200]);
    assert_eq!(conflicts(&dead_letters), [PAID]);
}

#[tokio::test]
async fn changed_retry_gets_503_while_the_first_delivery_can_still_fail() {
    let (shop, work) = (Shop::new(), GatedHandler::default());
    let gate = work.clone();
    let handler = move |_: Context| {
        let gate = gate.clone();
        async move {
            gate.run().await;
            Ok::<_, Failure>(())
        }
    };
    let receiver =
        one_sender(custom()).clock(shop.clock.shared()).build(shop.store.clone(), handler).unwrap();
    let status = async |body: &str| receiver.clone().oneshot(request(body)).await.unwrap().status().as_u16();
    let second = async {
        work.wait_started(1).await;
        let refused = status(REFUNDED).await;
        work.release(1);
        refused
    };
    assert_eq!(tokio::join!(status(PAID), second), (200, 503));
    assert_eq!((status(REFUNDED).await, work.effects()), (422, 1));
}

/// 0.1.10 compared nothing by default. In a rolling upgrade, either version can have written the record.
#[tokio::test]
async fn records_without_a_fingerprint_or_with_another_one_match_their_duplicates() {
    for old_policy in [FingerprintPolicy::Unchecked, FingerprintPolicy::RawPayload] {
        for new_builder in BUILDERS {
            for is_old_first in [true, false] {
                let (shop, dead_letters) = (Shop::new(), MemoryDeadLetters::default());
                let new = || new_builder(custom()).dead_letters(dead_letters.clone());
                let old = || new().fingerprint(old_policy.clone());
                let first = shop.waiting(if is_old_first { old() } else { new() });
                let later = || if is_old_first { new() } else { old() };
                assert_eq!(shop.post(&first, &[PAID]).await, [200]);
                for receiver in [shop.waiting(later()), shop.accepting(later()).0] {
                    assert_eq!(shop.post(&receiver, &[PAID, WITH_TIME]).await, [200; 2]);
                }
                assert_eq!((shop.handled.lines().len(), conflicts(&dead_letters).len()), (1, 0));
            }
        }
    }
}

#[tokio::test]
async fn decoded_events_are_compared_separately() {
    let provider = || Provider::custom("acme", |_| Ok(Verified::Event(Some("1".into()))));
    for new_builder in BUILDERS {
        for accepts in [false, true] {
            let (shop, dead_letters) = (Shop::new(), MemoryDeadLetters::default());
            let builder = new_builder(provider()).format(JsonArray).dead_letters(dead_letters.clone());
            let receiver = if accepts { shop.accepting(builder).0 } else { shop.waiting(builder) };
            let bodies = [r#"[{"a":1},{"a":2}]"#, r#"[{"a":1},{"a":3}]"#];
            assert_eq!(shop.post(&receiver, &bodies).await, [200; 2]);
            assert_eq!(conflicts(&dead_letters).len(), 1, "accepts: {accepts}");
        }
    }
}

#[tokio::test]
async fn conflict_without_dead_letters_does_not_stop_the_later_events_of_its_webhook() {
    let provider = Provider::custom("acme", |_| Ok(Verified::Event(Some("1".into()))));
    let shop = Shop::new();
    let receiver = shop.waiting(one_sender(provider).format(JsonArray));
    // The second webhook has a conflict, a duplicate and a new event.
    let bodies = [r#"[{"a":1},{"b":1}]"#, r#"[{"a":2},{"b":1},{"c":1}]"#];
    assert_eq!(shop.post(&receiver, &bodies).await, [200, 422]);
    assert_eq!(shop.handled.lines(), [bodies[0], bodies[0], bodies[1]]);
}

#[tokio::test]
async fn redrive_keeps_an_accepted_conflict() {
    for new_builder in BUILDERS {
        let shop = Shop::new();
        let (receiver, worker) = shop.accepting(new_builder(custom()));
        let jobs = worker.jobs().clone();
        tokio::spawn(async move { worker.run(CancellationToken::new()).await });
        assert_eq!(shop.post(&receiver, &[PAID, REFUNDED]).await, [200; 2]);
        advance_time(&shop.clock, Duration::from_secs(20)).await;
        let operator = Operator::new(shop.store.clone()).with_clock(shop.clock.shared());
        let all = operator.select(&Filter::default()).await.unwrap();
        operator.redrive(&all, &RedriveOptions::default(), &Actor::new("ada", "fixed")).await.unwrap();
        advance_time(&shop.clock, Duration::from_secs(20)).await;
        assert_eq!(shop.handled.lines(), [PAID]);
        assert_eq!(jobs.dead_letters(9).await.unwrap().len(), 1);
    }
}
