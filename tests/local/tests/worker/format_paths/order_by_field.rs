//! Tests that a JSON field orders the messages on every path to the handler, and changes nothing else.

use super::*;

impl Scene {
    fn by_order(&self) -> WorkerBuilder<Rig> {
        self.rig.builder(Lanes::Key).identify(id_member()).order_by_field("/order")
    }
}

/// All messages have the same record key, which must neither order them nor get lost.
fn event(offset: i64, id: &str, order: Value) -> Delivery {
    record(offset, &json!({ "id": id, "order": order }).to_string()).with_key(Some("shop".into()))
}

/// `a1` and `a2` belong to the same order, although one has it as a number.
fn events() -> [Delivery; 4] {
    [event(0, "a1", json!(7)), event(1, "b1", json!(8)), event(2, "a2", json!("7")), event(3, "b2", json!(8))]
}

#[tokio::test]
async fn retry_delays_only_the_messages_with_its_value() {
    for retries in [None, Some(DurableRetries::default())] {
        let scene = Scene::new(Faults { retried: "a1", ..Faults::default() });
        let mut running = scene.start(scene.by_order().durable_retries(retries));
        let handles = events().map(|event| running.source.push(event));
        assert_eq!(scene.done_after(3).await, "b1 b2", "{retries:?}");
        assert_eq!(handles[2].fate() == Settlement::Settled, retries.is_some());
        if retries.is_some() {
            running.kill().await;
            running = scene.start(scene.by_order().durable_retries(retries));
        }
        running.source.push(event(4, "a3", json!(7)));
        assert_eq!(scene.done_after(1).await, "b1 b2");
        scene.set(Faults::default());
        assert_eq!(scene.done_after(5).await, "b1 b2 a1 a2 a3", "{retries:?}");
    }
}

#[tokio::test]
async fn field_of_a_form_orders_its_message() {
    let scene = Scene::new(Faults { retried: "a1", ..Faults::default() });
    let builder = scene.rig.builder(Lanes::Key).order_by_field("/order");
    let builder = builder.durable_retries(DurableRetries::default());
    let shared = scene.clone();
    let handler = move |context: Context| {
        let id = context.key().id().as_str();
        if shared.faults.lock().unwrap().retried == id {
            return std::future::ready(Err(Failure::retry_after(2 * SECOND)));
        }
        shared.done.append(id);
        std::future::ready(Ok(Reply::none()))
    };
    let mut running = run(builder.build(scene.store.clone(), handler).unwrap());
    for (offset, id, form) in [(0, "a1", "order=a+7"), (1, "a2", "n=2&order=a%207"), (2, "b1", "order=8")] {
        running.source.push(record(offset, form).with_headers(vec![header("message-id", id)]));
    }
    assert_eq!(scene.done_after(1).await, "b1");
    scene.set(Faults::default());
    assert_eq!(scene.done_after(5).await, "b1 a1 a2");
}

#[tokio::test]
async fn message_without_a_usable_value_holds_no_key() {
    for order in [Value::Null, json!(""), json!(true), json!({ "id": 7 })] {
        let scene = Scene::new(Faults { retried: "a1", ..Faults::default() });
        let mut running = scene.start(scene.by_order().durable_retries(DurableRetries::default()));
        running.source.push(event(0, "a1", order.clone()));
        running.source.push(event(1, "a2", order.clone()));
        assert_eq!(scene.done_after(1).await, "a2", "{order}");
    }
}

#[tokio::test]
async fn field_is_read_from_each_decoded_event() {
    let scene = Scene::new(Faults { retried: "a1", ..Faults::default() });
    let builder = scene.by_order().format(JsonArray).durable_retries(DurableRetries::default());
    let mut running = scene.start(builder);
    running.source.push(record(0, r#"[{"id":"a1","order":7},{"id":"b1","order":8},{"id":"a2","order":7}]"#));
    assert_eq!(scene.done_after(1).await, "b1");
    scene.set(Faults::default());
    assert_eq!(scene.done_after(5).await, "b1 a1 a2");
}

#[tokio::test]
async fn id_and_parsing_stay_the_same() {
    #[derive(serde::Deserialize)]
    struct Order {
        order: u64,
    }
    let scene = Scene::new(Faults::default());
    let done = scene.done.clone();
    let handler = move |context: Context| {
        let order = context.json::<Order>().map(|Order { order }| done.append(order.to_string()));
        std::future::ready(order.map(|()| Reply::none()))
    };
    let unordered = scene.rig.builder(Lanes::Key).identify(id_member());
    for builder in [unordered, scene.by_order()] {
        let mut running = run(builder.build(scene.store.clone(), handler.clone()).unwrap());
        running.source.push(event(0, "a1", json!(7)));
        assert_eq!(scene.done_after(1).await, "7");
        running.kill().await;
    }
    assert!(scene.rig.dead_letters.published().is_empty(), "the duplicate is no conflict");

    // A format would accept a number in a string.
    let mut running = run(scene.by_order().build(scene.store.clone(), handler).unwrap());
    running.source.push(event(1, "a2", json!("7")));
    assert_eq!(scene.done_after(1).await, "7");
    assert_eq!(scene.rig.dead_letters.published().len(), 1);
}

#[tokio::test]
async fn dead_letter_holds_its_value_until_it_is_redriven() {
    let scene = Scene::new(Faults { rejected: "a1", ..Faults::default() });
    let holding = DurableRetries::default().dead_letter_holds_key(true);
    let mut running = scene.start(scene.by_order().durable_retries(holding));
    let _handles = events().map(|event| running.source.push(event));
    assert_eq!(scene.done_after(10).await, "b1 b2");
    scene.set(Faults::default());
    scene.redrive_with(&[]).await;
    assert_eq!(scene.done_after(10).await, "b1 b2 a1 a2");
}

#[tokio::test]
async fn imported_dead_letters_of_one_value_are_redriven_in_order() {
    for is_from_broker in [false, true] {
        let scene = Scene::new(Faults { rejected: "a1 a2", ..Faults::default() });
        let mut running = scene.start(scene.by_order());
        let messages = [(0, "a1"), (1, "a2")].map(|(offset, id)| event(offset, id, json!(7)).with_key(None));
        if !is_from_broker {
            let _handles = messages.clone().map(|event| running.source.push(event));
            assert_eq!(scene.done_after(1).await, "");
        }
        // If the two ran concurrently, `a2` would pass `a1`.
        scene.set(Faults { retried: "a1", ..Faults::default() });
        let runs = scene.rig.calls.count("a1");
        let recover = async {
            scene.rig.calls.wait_count("a1", runs + 2).await;
            scene.set(Faults::default());
        };
        let redrive = async {
            if is_from_broker { scene.redrive_with(&messages).await } else { scene.redrive().await }
        };
        tokio::join!(recover, redrive);
        assert_eq!(scene.done_after(0).await, "a1 a2", "from the broker: {is_from_broker}");
    }
}

#[tokio::test]
async fn messages_that_are_stored_as_jobs_follow_the_field_and_keep_their_key() {
    let scene = Scene::new(Faults { retried: "a1", ..Faults::default() });
    let builder = WorkerBuilder::new(scene.clone(), config(Lanes::None)).identify(id_member());
    let shared = scene.clone();
    let handler = move |context: Context| {
        assert_eq!(context.delivery().key().unwrap(), "shop");
        std::future::ready(shared.call(&context))
    };
    let intake = builder.order_by_field("/order").build(scene.store.clone(), handler).unwrap();
    intake.accept(&events()).await.unwrap();
    tokio::select! {
        ended = intake.worker().run(CancellationToken::new()) => panic!("{ended:?}"),
        () = async {
            assert_eq!(scene.done_after(3).await, "b1 b2");
            scene.set(Faults::default());
            assert_eq!(scene.done_after(5).await, "b1 b2 a1 a2");
        } => {}
    }
}

#[tokio::test]
async fn pointer_that_matches_nothing_is_reported_until_a_message_has_the_field() {
    let scene = Scene::new(Faults::default());
    let without_field =
        Vec::from_iter((0..100).map(|offset| event(offset, &format!("m{offset}"), Value::Null)));
    let with_field = event(100, "a1", json!(7));
    let is_reported =
        |health: &einmal::worker::HealthCell| health.read().reasons.concat().contains(r#""/order""#);

    let mut running = scene.start(scene.by_order());
    without_field.iter().for_each(|event| drop(running.source.push(event.clone())));
    scene.done_after(1).await;
    assert!(is_reported(running.worker.health()));
    running.source.push(with_field.clone());
    scene.done_after(1).await;
    assert!(!is_reported(running.worker.health()));

    let builder = WorkerBuilder::new(scene.clone(), config(Lanes::None)).identify(id_member());
    let intake = builder.order_by_field("/order").build(scene.rig.store(), scene.handler()).unwrap();
    intake.accept(&without_field).await.unwrap();
    assert!(is_reported(intake.worker().health()));
    intake.accept(&[with_field]).await.unwrap();
    assert!(!is_reported(intake.worker().health()));
}
