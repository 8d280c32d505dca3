//! Tests of the ordering keys of accepted events.

use super::*;

#[tokio::test]
async fn failing_event_delays_only_the_later_events_of_its_key() {
    let by_function = |builder: WebhookReceiverBuilder| {
        builder.ordering_key(|event| {
            let event: Value = serde_json::from_slice(event.payload()?).ok()?;
            Some(event.get("of").expect("deliberate panic").to_string().replace('"', ""))
        })
    };
    for change in [by_function, |builder: WebhookReceiverBuilder| builder.ordering_key_at("/of")] {
        let mut fixture = AcceptFixture::new(batch_provider(), change).await;
        let events =
            json!([{"id": 1, "of": 7, "fails": 2}, {"id": 2, "of": "7"}, {"id": 3, "of": 8}, {"id": 4}]);
        assert_eq!(fixture.status(post("/hook", "none", events.to_string())).await, 204);
        fixture.start_worker();
        assert_eq!(fixture.run_until_empty().await, 4);
        let ids: Vec<_> = fixture.handled.lock().unwrap().iter().map(|event| event["id"].clone()).collect();
        assert_eq!(ids[2..], [1, 2], "{ids:?}");
    }
}

#[tokio::test]
async fn ordering_key_that_could_have_no_effect_is_refused() {
    let builder = |pointer| WebhookReceiver::builder(batch_provider(), "events").ordering_key_at(pointer);
    let (store, handler) = (einmal::MemoryStore::default, |_: Context| async { Ok::<_, Failure>(()) });
    assert_eq!(builder("data.id").build_accepting(store(), handler).unwrap_err().field(), "ordering_key_at");
    assert_eq!(builder("/data/id").build(store(), handler).unwrap_err().field(), "ordering_key");
}

// The example from docs/guides/webhooks.md.
trait Subscriptions {
    async fn fetch_from_sender(&self, id: &str) -> Result<Value, Failure>;
    async fn save(&self, id: &str, subscription: Value) -> Result<(), Failure>;
}

fn receiver(sender: Provider) -> WebhookReceiverBuilder {
    WebhookReceiver::builder(sender, "subscriptions").ordering_key_at("/data/object/id")
}

async fn on_change(event: &Value, subscriptions: &impl Subscriptions) -> Result<(), Failure> {
    let id = event["data"]["object"]["id"].as_str().ok_or_else(|| Failure::reject("no subscription"))?;
    subscriptions.save(id, subscriptions.fetch_from_sender(id).await?).await
}
// The end of the example.

/// The first fetch is slow, and the subscription changes during it.
#[derive(Clone)]
struct Billing {
    clock: ManualClock,
    at_sender: Arc<Mutex<&'static str>>,
    saved: Arc<Mutex<Vec<Value>>>,
}

impl Subscriptions for Billing {
    async fn fetch_from_sender(&self, _: &str) -> Result<Value, Failure> {
        let status = std::mem::replace(&mut *self.at_sender.lock().unwrap(), "active");
        if status != "active" {
            einmal::Clock::sleep(&self.clock, std::time::Duration::from_secs(5)).await;
        }
        Ok(status.into())
    }

    async fn save(&self, _: &str, subscription: Value) -> Result<(), Failure> {
        self.saved.lock().unwrap().push(subscription);
        Ok(())
    }
}

#[tokio::test]
async fn guides_example_ends_in_the_current_state_in_any_order_and_with_equal_timestamps() {
    let (_, rest) = include_str!("ordering.rs").split_once("webhooks.md.\n").unwrap();
    assert!(
        include_str!("../../../../../docs/guides/webhooks.md")
            .contains(rest.split_once("// The end").unwrap().0)
    );
    for (updated_at, rotation) in [(1, 0), (1, 1), (2, 0), (2, 1)] {
        let clock = ManualClock::new();
        let billing =
            Billing { clock: clock.clone(), at_sender: Arc::new("incomplete".into()), saved: Arc::default() };
        let saved = Arc::clone(&billing.saved);
        let handler = move |context: Context| {
            let billing = billing.clone();
            async move {
                let event: Value = context.json()?;
                on_change(&event, &billing).await
            }
        };
        let (receiver, worker) =
            receiver(batch_provider()).clock(clock.shared()).build_accepting(store(&clock), handler).unwrap();
        let server = serve(Router::new().route_service("/hook", receiver)).await;
        let mut events = [("incomplete", 1), ("active", updated_at)];
        events.rotate_left(rotation);
        for (status, at) in events {
            let event =
                json!([{"id": status, "created": at, "data": {"object": {"id": "sub_1", "status": status}}}]);
            assert_eq!(fetch(server, post("/hook", "none", event.to_string())).await.status, 204);
        }
        tokio::spawn(async move { worker.run(CancellationToken::new()).await });
        while saved.lock().unwrap().len() < 2 {
            for _ in 0..64 {
                tokio::task::yield_now().await;
            }
            clock.advance_to_next();
        }
        assert_eq!(saved.lock().unwrap()[1], "active", "{events:?}");
    }
}
