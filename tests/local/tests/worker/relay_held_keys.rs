//! Tests of outbox dead letters that hold their ordering keys.

use std::sync::Arc;
use std::time::Duration;

use einmal::__private::{describe_holders, describe_overtaken, sample_holders};
use einmal::DedupStore;
use einmal::claim::Token;
use einmal::operator::{Actor, EntryChange, Filter, Operator, RedriveOptions, RetryAction, Selection};
use einmal::outbox::Message;
use einmal::relay::{Outgoing, Undelivered};
use einmal::store::queue::{ListKind, QueueName, QueueStore, Take, Wake};
use einmal_test_support::logs::TraceCapture;
use einmal_testkit::{Fault, ManualClock, Method};

use crate::common::SECOND;
use crate::common::outbox::{
    RunningRelay, ScriptedDestination, Store, is_queue_empty, list, message, run_for, run_until, send,
};
use crate::relay::setup;

const HOUR: Duration = Duration::from_secs(3600);
const IN_ORDER: [&str; 4] = ["b-1", "a-1", "a-2", "a-3"];

struct World {
    clock: ManualClock,
    store: Store,
    destination: ScriptedDestination,
    operator: Operator,
}

fn out() -> QueueName {
    QueueName::new("out").unwrap()
}

fn ada() -> Actor {
    Actor::new("ada", "")
}

impl World {
    /// The destination rejects "a-1", which has two later messages.
    async fn new() -> Self {
        let (clock, store, destination) = setup();
        send(&store, &clock, ["a-1", "a-2", "a-3", "b-1"].map(message)).await;
        let operator = Operator::new(Arc::new(store.inner().clone()));
        let world = Self { clock, store, destination, operator };
        world.respond_to_first(Err(Undelivered::rejected("no such order")));
        world
    }

    fn respond_to_first(&self, result: Result<(), Undelivered>) {
        self.destination.respond_with(move |text| if text == "a-1" { result.clone() } else { Ok(()) });
    }

    fn queue(&self) -> &dyn QueueStore {
        self.store.inner().queue().unwrap()
    }

    fn relay(&self) -> RunningRelay {
        RunningRelay::for_destination(&self.store, &self.clock, &self.destination)
    }

    async fn relay_with_held_key(&self) -> RunningRelay {
        let relay = self.relay();
        run_until(&self.clock, async || relay.relay.health().has_issue("held keys out")).await;
        assert_eq!(self.destination.confirmed(), ["b-1"]);
        relay
    }

    async fn stop(&self, relay: RunningRelay) {
        relay.shutdown.cancel();
        run_until(&self.clock, async || relay.task.is_finished()).await;
    }

    async fn dead_letters(&self) -> Selection {
        self.operator.select(&Filter::default()).await.unwrap()
    }

    async fn dead_letter_numbers(&self) -> Vec<u64> {
        list(self.store.inner(), ListKind::Dead).await.iter().map(|row| row.number).collect()
    }

    async fn dead_letter_id(&self) -> String {
        list(self.store.inner(), ListKind::Dead).await[0].id.to_string()
    }

    async fn redrive(&self) {
        self.operator.redrive(&self.dead_letters().await, &RedriveOptions::default(), &ada()).await.unwrap();
    }

    async fn confirmed_after(&self, time: Duration) -> Vec<String> {
        run_for(&self.clock, time).await;
        self.destination.confirmed()
    }

    async fn confirmed_at_the_end(&self) -> Vec<String> {
        run_until(&self.clock, async || is_queue_empty(&self.store).await).await;
        self.destination.confirmed()
    }
}

#[tokio::test]
async fn dead_letter_holds_only_its_key_until_a_redrive_delivers_it_first() {
    let world = World::new().await;
    let relay = world.relay_with_held_key().await;
    let dead_letter = list(&world.store, ListKind::Dead).await.remove(0);
    assert_eq!(Outgoing::from_listed(&dead_letter).unwrap().key().unwrap(), "a");
    assert_eq!(dead_letter.history.last_error.as_deref(), Some("no such order"));
    send(&world.store, &world.clock, ["a-4", "b-2"].map(message)).await;

    // The redrive is retried for a while, and becomes a dead letter again.
    world.respond_to_first(Err(Undelivered::failed("still missing")));
    world.redrive().await;
    run_until(&world.clock, async || relay.relay.summary()[0].buried == 2).await;
    assert_eq!(world.confirmed_after(60 * SECOND).await, ["b-1", "b-2"]);
    assert_eq!(world.dead_letter_numbers().await.len(), 1);

    world.destination.script(|_| (8 * SECOND, Ok(())));
    world.redrive().await;
    assert_eq!(world.confirmed_at_the_end().await, ["b-1", "b-2", "a-1", "a-2", "a-3", "a-4"]);
    assert_eq!(world.destination.confirmed_with_ids()[2].1, dead_letter.id.to_string());
    run_until(&world.clock, async || relay.reasons().is_empty()).await;
}

#[tokio::test]
async fn archive_and_discard_release_the_key_without_a_delivery() {
    for is_archived in [true, false] {
        let world = World::new().await;
        let _relay = world.relay_with_held_key().await;
        world.respond_to_first(Ok(()));
        match is_archived {
            true => world.operator.archive(&world.dead_letters().await, &ada()).await.unwrap(),
            false => world.queue().discard(&out(), world.dead_letter_numbers().await).await.unwrap(),
        };
        assert_eq!(world.confirmed_at_the_end().await, ["b-1", "a-2", "a-3"]);
    }
}

#[tokio::test]
async fn resend_during_a_restart_and_an_outage_goes_first() {
    let world = World::new().await;
    world.stop(world.relay_with_held_key().await).await;
    let relay = world.relay_with_held_key().await;
    world.stop(relay).await;
    assert_eq!(world.destination.tried(), ["a-1", "b-1"]);

    world.queue().resend(&out(), world.dead_letter_numbers().await).await.unwrap();
    world.respond_to_first(Err(Undelivered::down("no route")));
    let _relays = [world.relay(), world.relay()];
    assert_eq!(world.confirmed_after(60 * SECOND).await, ["b-1"]);
    world.respond_to_first(Ok(()));
    assert_eq!(world.confirmed_at_the_end().await, IN_ORDER);
}

#[tokio::test]
async fn opting_out_and_customer_endpoints_hold_nothing() {
    for (holds_key, max_per_address) in [(false, None), (true, Some(4))] {
        let mut world = World::new().await;
        world.destination.policy.dead_letter_holds_key = holds_key;
        world.destination.max_per_address = max_per_address;
        let _relay = world.relay();
        assert_eq!(world.confirmed_at_the_end().await, ["b-1", "a-2", "a-3"]);
    }
}

fn with_record_key(text: &str) -> Message {
    Message::to("out").key(&text[..1]).payload(text.to_owned())
}

#[tokio::test]
async fn record_key_orders_messages_unless_they_are_unordered() {
    let in_order = ["a-1", "a-2", "a-3"];
    let cases = [
        (in_order.map(with_record_key), "a-1"),
        ([message("a-1"), with_record_key("a-2"), message("a-3")], "a-1"),
        (in_order.map(|text| with_record_key(text).unordered()), "a-2"),
        (in_order.map(|text| with_record_key(text).in_order_of(text)), "a-2"),
    ];
    for (messages, first) in cases {
        let (clock, store, destination) = setup();
        destination
            .script(|text| (SECOND * if text == "a-1" { 5 } else { u32::from(text == "a-3") }, Ok(())));
        send(&store, &clock, messages).await;
        let _relay = RunningRelay::for_destination(&store, &clock, &destination);
        run_until(&clock, async || is_queue_empty(&store).await).await;
        let confirmed = destination.confirmed();
        assert_eq!((&*confirmed[0], confirmed == in_order), (first, first == "a-1"));
    }
}

#[tokio::test]
async fn dead_letter_holds_the_record_key_that_orders_it() {
    let (clock, store, destination) = setup();
    send(&store, &clock, ["a-1", "a-2", "a-3", "b-1"].map(with_record_key)).await;
    // These are the bytes that 0.3.0 stores: they have no ordering key in their first field.
    assert!(list(&store, ListKind::Waiting).await.iter().all(|row| row.body.starts_with(&[1, 0])));
    let operator = Operator::new(Arc::new(store.inner().clone()));
    let world = World { clock, store, destination, operator };
    world.respond_to_first(Err(Undelivered::rejected("no such order")));
    let _relay = world.relay_with_held_key().await;
    let dead_letter = list(&world.store, ListKind::Dead).await.remove(0);
    assert_eq!(Outgoing::from_listed(&dead_letter).unwrap().key().unwrap(), "a");

    world.respond_to_first(Ok(()));
    world.redrive().await;
    assert_eq!(world.confirmed_at_the_end().await, IN_ORDER);
}

#[tokio::test]
async fn keyless_dead_letter_leaves_no_placeholder() {
    let (clock, store, destination) = setup();
    destination.respond_with(|_| Err(Undelivered::rejected("no")));
    send(&store, &clock, [Message::to("out").key("a").unordered()]).await;
    let _relay = RunningRelay::for_destination(&store, &clock, &destination);
    run_until(&clock, async || is_queue_empty(&store).await).await;
    assert_eq!(list(&store, ListKind::Dead).await.len(), 1);
}

#[tokio::test]
async fn operator_who_dead_letters_a_redriven_message_releases_its_key() {
    let world = World::new().await;
    let relay = world.relay_with_held_key().await;
    let id = world.dead_letter_id().await;
    world.respond_to_first(Err(Undelivered::postponed("busy").retry_after(HOUR)));
    world.redrive().await;
    run_until(&world.clock, async || relay.relay.summary()[0].failed == 2).await;
    assert_eq!(world.confirmed_after(10 * SECOND).await, ["b-1"]);
    assert_eq!(world.operator.dead_letter_entry("out", &id, &ada()).await.unwrap(), EntryChange::Requested);
    assert_eq!(world.confirmed_at_the_end().await, ["b-1", "a-2", "a-3"]);
}

#[tokio::test]
async fn queue_commands_and_waking_do_not_end_a_hold() {
    let world = World::new().await;
    let _relay = world.relay_with_held_key().await;
    let (operator, id) = (&world.operator, world.dead_letter_id().await);
    world.respond_to_first(Ok(()));
    let all = operator.change_retries("out", None, RetryAction::RetryNow, &ada()).await.unwrap();
    assert_eq!((all.changed, all.skipped), (0, 0), "a holding dead letter is not retrying");
    for change in [
        operator.run_entry_now("out", &id, &ada()).await,
        operator.dead_letter_entry("out", &id, &ada()).await,
        operator.cancel_entry("out", &id, &ada()).await,
    ] {
        assert!(matches!(change, Ok(EntryChange::Refused(_))), "{change:?}");
    }

    let in_order = world.queue();
    let orders = in_order.blocked_keys(&out(), None, 9).await.unwrap().orders;
    assert_eq!(in_order.wake(&out(), Wake::Keys(orders)).await.unwrap(), 1);
    assert_eq!(world.confirmed_after(60 * SECOND).await, ["b-1"]);
}

/// A relay of an earlier version delivers whatever `take` returns.
#[tokio::test]
async fn earlier_relay_reads_nothing_of_a_held_key_but_its_redrive() {
    let world = World::new().await;
    world.stop(world.relay_with_held_key().await).await;
    world.clock.advance(365 * 24 * HOUR);
    let assignment = world.queue().hold(Token::random(), vec![(out(), HOUR)]).await.unwrap().remove(0);
    let shards = assignment.leases.iter().map(|lease| lease.shard).collect();
    let take = Take { queue: out(), shards, skip: Vec::new(), limit: 100, bytes: 1 << 20 };
    assert_eq!(world.queue().take(take.clone()).await.unwrap().entries, []);

    world.redrive().await;
    let taken = world.queue().take(take).await.unwrap().entries;
    let [taken] = &taken[..] else { panic!("{taken:?}") };
    let message = Outgoing::decode(taken.id, &taken.body).unwrap();
    assert!(message.payload().unwrap() == "a-1" && message.key().unwrap() == "a");
}

#[tokio::test]
async fn held_key_is_reported_with_its_dead_letter_and_both_ways_out() {
    let logs = TraceCapture::start();
    let world = World::new().await;
    let relay = world.relay_with_held_key().await;
    let id = world.dead_letter_id().await;
    let expected = format!(
        "The dead letter \"{id}\" holds its key, and 2 messages wait behind it. Fix the cause and run `einmal redrive \
         --scope out --id {id}`, or skip it with `einmal archive --scope out --id {id}`."
    );
    assert_eq!(describe_holders(&world.operator.retries("out").await.unwrap()), [&*expected]);
    let [state, advice] = &sample_holders(&world.operator, &["out"]).await.unwrap()[..] else { panic!() };
    assert!(expected.starts_with(state) && advice.starts_with("What to do"), "{state} {advice}");
    assert_eq!(logs.messages("holds its key, and 2 messages wait behind it").len(), 1);
    assert!(relay.reasons().contains("1 dead letter of \"out\" holds its key"), "{}", relay.reasons());

    let filter = Filter { scope: Some("out".to_owned()), ..Filter::default() };
    assert_eq!(world.operator.select_ids(&filter, &[id]).await.unwrap().len(), 1);
}

#[tokio::test]
async fn held_messages_neither_fail_readiness_nor_pass_their_deadline() {
    let mut world = World::new().await;
    world.destination.policy.max_age = Some(120 * SECOND);
    world.destination.policy.stalled_after = Some(60 * SECOND);
    world.stop(world.relay_with_held_key().await).await;
    world.clock.advance(HOUR);
    let relay = world.relay();
    let is_stalled = || relay.relay.health().has_issue("stalled out");
    run_until(&world.clock, async || {
        assert!(!is_stalled());
        relay.relay.health().has_issue("held keys out")
    })
    .await;

    // Another key still counts.
    world.destination.respond_with(|_| Err(Undelivered::down("no route")));
    send(&world.store, &world.clock, [message("b-2")]).await;
    run_until(&world.clock, async || is_stalled()).await;
    world.destination.script(|_| (5 * SECOND, Ok(())));
    run_until(&world.clock, async || !is_stalled()).await;

    world.redrive().await;
    run_until(&world.clock, async || {
        assert!(!is_stalled());
        is_queue_empty(&world.store).await
    })
    .await;
    assert_eq!(world.destination.confirmed(), ["b-1", "b-2", "a-1", "a-2", "a-3"]);
}

#[tokio::test]
async fn crash_or_error_at_any_write_keeps_the_message_and_the_order() {
    let faults = [Fault::ErrorBefore, Fault::ErrorAfter, Fault::HangBefore, Fault::ReplyLost];
    for (nth, fault) in (0..6).flat_map(|nth| faults.map(|fault| (nth, fault))) {
        let world = World::new().await;
        let faults = world.store.faults();
        faults.at(Method::SettleMany, faults.calls(Method::SettleMany) + nth + 1, fault);
        let mut relay = world.relay();
        // A write that hangs is the last one of its relay.
        let mut run_with_crashes = async || {
            for _ in 0..60 {
                run_for(&world.clock, SECOND).await;
                if faults.hanging() > 0 {
                    std::mem::replace(&mut relay, world.relay()).task.abort();
                }
            }
        };
        run_with_crashes().await;
        assert!(world.destination.confirmed().iter().all(|text| text == "b-1"), "{nth} {fault:?}");
        world.respond_to_first(Ok(()));
        world.redrive().await;
        run_with_crashes().await;
        let mut confirmed = world.confirmed_at_the_end().await;
        let mut seen = std::collections::HashSet::new();
        confirmed.retain(|text| seen.insert(text.clone()));
        assert_eq!(confirmed, IN_ORDER, "{nth} {fault:?}");
    }
}

#[tokio::test]
async fn preview_counts_only_the_ordered_dead_letters_that_hold_nothing() {
    let mut world = World::new().await;
    world.stop(world.relay_with_held_key().await).await;
    assert_eq!(describe_overtaken(&world.operator, &world.dead_letters().await).await.unwrap(), None);

    world.destination.policy.dead_letter_holds_key = false;
    world.destination.respond_with(|_| Err(Undelivered::rejected("no")));
    send(&world.store, &world.clock, [message("c-1"), message("d-1"), Message::to("out")]).await;
    let _relay = world.relay();
    run_until(&world.clock, async || world.dead_letter_numbers().await.len() == 4).await;
    let warning = describe_overtaken(&world.operator, &world.dead_letters().await).await.unwrap().unwrap();
    assert!(warning.starts_with("2 dead letters do not hold their ordering keys"), "{warning}");
}
