//! Tests of messages that have an ordering key, but no readable ID. The first word of a payload is its real ID.

use einmal::operator::DeadLetterKind;
use einmal::store::RecordQuery;
use einmal::{DeadLetterReason, IdSource, Identify, MessageId, Position, Tombstones};

use super::*;

/// Its producer has dropped the header with the ID.
fn without_id(offset: i64, payload: &str) -> Delivery {
    record(offset, payload).with_headers(Vec::new())
}

impl World {
    fn builder(&self) -> WorkerBuilder<Self> {
        WorkerBuilder::new(self.clone(), WorkerConfig::default())
            .order_by_key()
            .durable_retries(DurableRetries::default())
    }

    fn unfixed(&self) -> RunningWorker {
        run(self.builder().build(self.store.clone(), self.handler()).unwrap())
    }

    fn fixed(&self) -> RunningWorker {
        let from_payload =
            IdSource::custom(|delivery| Some(String::from_utf8(delivery.payload()?.to_vec()).unwrap()));
        let builder = self.builder().identify(Identify::new([from_payload]));
        let value = einmal_test_support::confirmation::confirmation_on(&self.clock, "id-rule", SCOPE);
        run(builder.accept(value).build(self.store.clone(), self.handler()).unwrap())
    }

    /// "a2" and "a6" have no ID, and "a2" holds its key.
    async fn with_held_key() -> (Self, RunningWorker) {
        let world = Self::new();
        let mut running = world.unfixed();
        for delivery in
            [without_id(0, "a2"), record(1, "a4"), without_id(2, "a6"), record(3, "a8"), record(4, "b2")]
        {
            running.source.push(delivery);
        }
        assert_eq!(world.done_after(10).await, "b2");
        (world, running)
    }

    async fn redrive_as(&self, id: &str) {
        let options =
            RedriveOptions { as_id: Some(MessageId::new(id).unwrap()), ..RedriveOptions::default() };
        self.operator.redrive(&self.dead_letters().await, &options, &ada()).await.unwrap();
    }

    /// Returns the ID of the dead letter that the hints name.
    async fn holder(&self) -> String {
        let retries = self.operator.retries(&format!("consumer:{SCOPE}")).await.unwrap();
        let hint = einmal::__private::describe_holders(&retries).remove(0);
        hint.split('"').nth(1).unwrap().to_owned()
    }
}

#[tokio::test]
async fn messages_without_ids_keep_their_places_around_a_good_one() {
    let (world, _running) = World::with_held_key().await;
    let [dead] = &world.operator.dead_letters(&Filter::default(), 9).await.unwrap()[..] else {
        panic!("expected one")
    };
    assert_eq!((dead.kind, &*dead.reason, &dead.key), (DeadLetterKind::NeedsId, "bad_id", &None));
    assert!(matches!(world.broker_dlq.published()[0].reason, DeadLetterReason::BadId(_)));
    let by_hint = Filter { ids: vec![world.holder().await], ..Filter::default() };
    assert_eq!(world.operator.select(&by_hint).await.unwrap().len(), 1);

    world.redrive_as("a2").await;
    assert_eq!(world.done_after(20).await, "a2 a4 b2");
    world.redrive_as("a6").await;
    assert_eq!(world.done_after(20).await, "a2 a4 a6 a8 b2");
    assert!(is_queue_empty(&world.store).await);
}

#[tokio::test]
async fn one_redrive_frees_a_key_after_the_id_setting_is_fixed() {
    let (world, running) = World::with_held_key().await;
    running.kill().await;
    let mut running = world.fixed();
    assert_eq!(world.done_after(40).await, "b2");
    world.redrive().await;
    assert_eq!(world.done_after(10).await, "a2 a4 a6 a8 b2");

    running.source.push(without_id(5, "a2"));
    running.source.push(without_id(6, "a6"));
    assert_eq!(world.done_after(10).await, "a2 a4 a6 a8 b2");
    let records =
        world.store.list_records(RecordQuery { limit: 100, ..RecordQuery::default() }).await.unwrap();
    assert_eq!(
        format!("{records:?}").matches("-no-id").count(),
        1,
        "only the dead letter leaves one: {records:?}"
    );
}

#[tokio::test]
async fn redelivery_under_the_real_id_keeps_the_place_of_its_dead_letter() {
    let (world, running) = World::with_held_key().await;
    running.kill().await;
    let mut running = world.fixed();
    running.source.push(without_id(0, "a2"));
    assert_eq!(world.done_after(40).await, "b2");
    world.redrive().await;
    assert_eq!(world.done_after(10).await, "a2 a4 a6 a8 b2");
    assert!(is_queue_empty(&world.store).await);
}

#[tokio::test]
async fn adjacent_stored_messages_without_ids_are_dead_lettered_one_at_a_time() {
    let world = World::new();
    let mut running = world.unfixed();
    for delivery in
        [without_id(0, "a0"), record(1, "a2"), without_id(2, "a4"), without_id(3, "a6"), record(4, "a8")]
    {
        running.source.push(delivery);
    }
    for (id, done) in [("a0", "a0 a2"), ("a4", "a0 a2 a4"), ("a6", "a0 a2 a4 a6 a8")] {
        world.done_after(10).await;
        assert_eq!(world.dead_letters().await.len(), 1);
        world.redrive_as(id).await;
        assert_eq!(world.done_after(20).await, done);
    }
}

#[tokio::test]
async fn operator_can_dead_letter_a_message_that_retries_under_its_real_id() {
    let (world, running) = World::with_held_key().await;
    running.kill().await;
    world.fail("a6", RETRY);
    let _running = world.fixed();
    world.redrive().await;
    assert_eq!(world.done_after(40).await, "a2 a4 b2");
    let queue = format!("consumer:{SCOPE}");
    world
        .operator
        .change_retries(&queue, None, einmal::operator::RetryAction::DeadLetter, &ada())
        .await
        .unwrap();
    assert_eq!((&*world.done_after(20).await, world.dead_letters().await.len()), ("a2 a4 a8 b2", 1));
}

#[tokio::test]
async fn stored_message_keeps_the_id_that_was_found_on_a_replica_without_the_fix() {
    for failure in [RETRY, REJECT] {
        let (world, running) = World::with_held_key().await;
        running.kill().await;
        world.fail("a6", failure);
        let running = world.fixed();
        world.redrive().await;
        assert_eq!(world.done_after(40).await, "a2 a4 b2");
        running.kill().await;

        world.fix();
        let _running = world.unfixed();
        world.done_after(60).await;
        world.redrive().await;
        assert_eq!(world.done_after(60).await, "a2 a4 a6 a8 b2");
    }
}

#[tokio::test]
async fn equal_messages_without_ids_each_get_a_dead_letter_but_a_redelivery_does_not() {
    let world = World::new();
    let mut running = world.unfixed();
    for delivery in [without_id(0, "a2"), without_id(1, "a2"), record(2, "a4"), without_id(0, "a2")] {
        running.source.push(delivery);
    }
    for _ in 0..2 {
        assert_eq!(world.done_after(10).await, "");
        assert_eq!(world.operator.archive(&world.dead_letters().await, &ada()).await.unwrap(), 1);
    }
    assert_eq!(world.done_after(10).await, "a4");
    assert!(is_queue_empty(&world.store).await);
}

#[tokio::test]
async fn tombstones_keyless_messages_and_opting_out_hold_nothing() {
    let tombstone = Delivery::new(Position::in_log("topic", 0, 0), None).with_key(Some("a".into()));
    let holding = DurableRetries::default();
    let cases = [
        (tombstone.clone(), Tombstones::RunWithId, holding),
        (tombstone, Tombstones::DeadLetter, holding),
        (without_id(0, "a2").with_key(None), Tombstones::RunWithId, holding),
        (without_id(0, "a2"), Tombstones::RunWithId, holding.dead_letter_holds_key(false)),
    ];
    for (delivery, tombstones, retries) in cases {
        let world = World::new();
        let builder = world.builder().tombstones(tombstones).durable_retries(retries);
        let mut running = run(builder.build(world.store.clone(), world.handler()).unwrap());
        running.source.push(delivery);
        running.source.push(record(1, "a4"));
        assert_eq!((&*world.done_after(10).await, world.broker_dlq.published().len()), ("a4", 1));
    }
}

#[tokio::test]
async fn producers_id_that_looks_like_a_stand_in_runs_once() {
    let world = World::new();
    let id = format!("{}-no-id", "a".repeat(32));
    world.fail(&id, RETRY);
    let mut running = world.unfixed();
    running.source.push(record(0, &id));
    assert_eq!(world.done_after(5).await, "");
    world.fix();
    assert_eq!(world.done_after(30).await, id);
    running.source.push(record(1, &id));
    assert_eq!((world.done_after(5).await, world.dead_letters().await.len()), (id, 0));
}

#[tokio::test]
async fn expired_message_without_an_id_holds_nothing() {
    let world = World::new();
    let policy = einmal::Policy::builder().on_expired(einmal::OnExpired::DeadLetter).build().unwrap();
    let mut running =
        run(world.builder().policy(policy).build(world.store.clone(), world.handler()).unwrap());
    running
        .source
        .push(without_id(0, "a2").with_headers(vec![("einmal-expires-at".into(), Some("1".into()))]));
    running.source.push(record(1, "a4"));
    assert_eq!((&*world.done_after(10).await, world.dead_letters().await.len()), ("a4", 1));
}
