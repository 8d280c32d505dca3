//! Tests of how the relay reacts to confirmations, failures and outages of its destinations.

use std::time::Duration;

use einmal::outbox::Message;
use einmal::relay::{DeliveryPolicy, Relay, Undelivered};
use einmal::store::queue::{ListKind, QueueName};
use einmal::{Clock, DedupStore};
use einmal_testkit::{ManualClock, Method};

use crate::common::outbox::{
    RunningRelay, ScriptedDestination, Store, is_queue_empty, list, message, run_for, run_until, send, store,
};
use crate::common::{SECOND, run_until_idle};

pub(crate) fn setup() -> (ManualClock, Store, ScriptedDestination) {
    let clock = ManualClock::new();
    (clock.clone(), store(&clock), ScriptedDestination::new(&clock))
}

/// Returns the reason, the number of failures and the last error of each dead letter.
async fn list_dead_letters(store: &Store) -> Vec<(String, u32, String)> {
    let entries = list(store, ListKind::Dead).await.into_iter();
    entries
        .map(|entry| (entry.reason.unwrap(), entry.history.failures, entry.history.last_error.unwrap()))
        .collect()
}

#[tokio::test]
async fn relay_delivers_keys_concurrently_with_one_message_in_flight_per_key() {
    let (clock, store, mut destination) = setup();
    destination.policy.at_once = 3;
    destination.script(|_| (SECOND, Ok(())));
    send(&store, &clock, ["a-1", "a-2", "b-1", "c-1", "d-1"].map(message)).await;
    let _relay = RunningRelay::for_destination(&store, &clock, &destination);
    run_until_idle().await;
    assert_eq!(destination.tried(), ["a-1", "b-1", "c-1"]);
    assert!(!is_queue_empty(&store).await);
    run_until(&clock, async || is_queue_empty(&store).await).await;
    assert_eq!(destination.tried().len(), 5);
}

#[tokio::test]
async fn local_send_wakes_the_relay_and_an_idle_relay_polls_once_a_second() {
    let (clock, store, destination) = setup();
    let relay = Relay::builder(store.clone())
        .clock(clock.shared())
        .destination("other", ScriptedDestination::new(&clock));
    let _relay = RunningRelay::spawn(relay.destination("out", destination.clone()).build().unwrap());
    run_for(&clock, 5 * SECOND).await;
    send(&store, &clock, [message("a")]).await;
    run_until_idle().await;
    assert_eq!(destination.confirmed(), ["a"], "no time has passed");

    run_for(&clock, 5 * SECOND).await;
    let calls = || store.faults().calls(Method::Get) + store.faults().calls(Method::SettleMany);
    let before = calls();
    run_for(&clock, 60 * SECOND).await;
    assert!((50..=60).contains(&(calls() - before)), "{}", calls() - before);
}

#[tokio::test]
async fn failing_message_blocks_only_its_key_until_it_is_dead_lettered() {
    let (clock, store, mut destination) = setup();
    destination.policy.dead_letter_holds_key = false;
    destination.respond_with(|text| match text {
        "a-1" => Err(Undelivered::failed("too\nlarge")),
        "c-1" => Err(Undelivered::rejected("gone")),
        _ => Ok(()),
    });
    send(&store, &clock, ["a-1", "a-2", "b-1", "c-1", "c-2", "panic"].map(message)).await;
    let relay = RunningRelay::for_destination(&store, &clock, &destination);
    run_for(&clock, 3 * SECOND).await;
    send(&store, &clock, ["a-3", "b-2"].map(message)).await;
    run_until(&clock, async || is_queue_empty(&store).await).await;
    assert_eq!(destination.confirmed(), ["b-1", "c-2", "b-2", "a-2", "a-3"]);
    assert_eq!(destination.tried().iter().filter(|text| *text == "a-1").count(), 5);
    let dead_letters = list_dead_letters(&store).await;
    assert_eq!(
        dead_letters[..2],
        [("attempts".into(), 5, "too large".into()), ("rejected".into(), 1, "gone".into())]
    );
    assert!(dead_letters[2].2.starts_with("the destination panicked"), "{dead_letters:?}");
    let summary = &relay.relay.summary()[0];
    assert_eq!((summary.sent, summary.failed, summary.buried), (5, 11, 3));

    destination.respond_with(|_| Ok(()));
    let first = list(&store, ListKind::Dead).await.remove(0);
    store.queue().unwrap().resend(&QueueName::new("out").unwrap(), vec![first.number]).await.unwrap();
    run_until(&clock, async || destination.confirmed_count() == 6).await;
    assert_eq!(destination.confirmed_with_ids()[5], ("a-1".to_owned(), first.id.to_string()));
}

#[tokio::test]
async fn unavailable_destination_is_paused_without_counting_attempts_or_blocking_others() {
    // One backlog exceeds the relay's window, and one outage outlasts `stalled_after`.
    let sizes = einmal_services::short_or_long(vec![(2200, 2), (200, 16)], vec![(3000, 30)]);
    // The destination either reports the outage or never responds.
    for ((count, minutes), duration) in
        sizes.into_iter().flat_map(|size| [(size, Duration::ZERO), (size, Duration::MAX)])
    {
        let (clock, store, destination) = setup();
        let other = ScriptedDestination::new(&clock);
        destination.script(move |_| (duration, Err(Undelivered::down("no route"))));
        let all: Vec<_> = (0..count).map(|number| format!("{}-{number}", number % 100)).collect();
        send(&store, &clock, all.iter().map(|text| message(text))).await;
        let relay = Relay::builder(store.clone()).clock(clock.shared()).destination("other", other.clone());
        let relay = RunningRelay::spawn(relay.destination("out", destination.clone()).build().unwrap());
        run_for(&clock, minutes * 60 * SECOND).await;
        assert!(
            destination.tried().len() < 100 + 400 * minutes as usize / 30,
            "{} attempts",
            destination.tried().len()
        );
        let reasons = relay.reasons();
        assert!(reasons.contains(r#""out" is down: no"#), "{reasons}");
        assert_eq!(reasons.contains("has waited"), minutes > 15, "{reasons}");
        send(&store, &clock, [Message::to("other")]).await;
        run_until(&clock, async || other.confirmed_count() == 1).await;
        let waiting = list(&store, ListKind::Waiting).await;
        assert!(waiting.len() == count && waiting.iter().all(|listed| listed.history.failures == 0));

        destination.respond_with(|_| Ok(()));
        run_until(&clock, async || is_queue_empty(&store).await && relay.reasons().is_empty()).await;
        let mut confirmed = destination.confirmed();
        confirmed.sort_by_key(|text| text.split('-').next().unwrap().parse::<usize>().unwrap());
        assert!(confirmed.iter().eq((0..100).flat_map(|key| all.iter().skip(key).step_by(100))));
    }
}

#[tokio::test]
async fn hanging_deliveries_for_some_keys_do_not_block_other_keys() {
    let (clock, store, destination) = setup();
    destination
        .script(|text| if text.starts_with("down") { (Duration::MAX, Ok(())) } else { (SECOND, Ok(())) });
    send(&store, &clock, (0..50).map(|key| message(&format!("down{key}")))).await;
    let relay = RunningRelay::for_destination(&store, &clock, &destination);
    send(&store, &clock, (0..100).map(|number| message(&format!("up-{number}")))).await;
    run_for(&clock, 105 * SECOND).await;
    assert_eq!((destination.confirmed_count(), relay.relay.summary()[0].buried), (100, 0));
}

#[tokio::test]
async fn single_message_that_reports_an_outage_backs_off_without_pausing_the_destination() {
    let (clock, store, destination) = setup();
    destination.respond_with(|text| if text == "poison" { Err(Undelivered::down("502")) } else { Ok(()) });
    send(&store, &clock, [message("poison")]).await;
    let relay = RunningRelay::for_destination(&store, &clock, &destination);
    for second in 0..120 {
        run_for(&clock, SECOND).await;
        send(&store, &clock, [message("other")]).await;
        assert!(
            second < 15 || !relay.relay.health().has_issue("destination out"),
            "{second}: {}",
            relay.reasons()
        );
    }
    assert!(relay.reasons().contains("keeps postponing messages (1)"), "{}", relay.reasons());
    let tried = destination.tried().iter().filter(|text| *text == "poison").count();
    assert!(tried < 25, "{tried}");
}

#[tokio::test]
async fn relay_respects_retry_after() {
    for undelivered in
        [Undelivered::down("busy"), Undelivered::postponed("busy"), Undelivered::failed("busy")]
    {
        let (clock, store, destination) = setup();
        destination.respond_with(move |_| Err(undelivered.clone().retry_after(600 * SECOND)));
        send(&store, &clock, [message("a")]).await;
        let _relay = RunningRelay::for_destination(&store, &clock, &destination);
        run_until(&clock, async || destination.tried().len() == 3).await;
        let gaps: Vec<_> = destination.tried_at().windows(2).map(|two| two[1] - two[0]).collect();
        assert!(gaps.iter().all(|gap| (600 * SECOND..603 * SECOND).contains(gap)), "{gaps:?}");
    }
}

#[tokio::test]
async fn backoff_does_not_grow_while_the_destination_sets_retry_after() {
    let (clock, store, destination) = setup();
    destination.respond_with(|_| Err(Undelivered::postponed("busy").retry_after(2 * SECOND)));
    send(&store, &clock, [message("a")]).await;
    let _relay = RunningRelay::for_destination(&store, &clock, &destination);
    run_until(&clock, async || destination.tried().len() == 20).await;
    assert!(clock.monotonic() < 20 * 4 * SECOND, "{:?}", clock.monotonic());
}

#[tokio::test]
async fn message_is_dead_lettered_at_the_max_age_of_its_destination() {
    let week = 7 * 24 * 3600 * SECOND;
    for undelivered in [
        Undelivered::down("unavailable"),
        Undelivered::postponed("unavailable"),
        Undelivered::down("unavailable").retry_after(week),
    ] {
        let (clock, store, mut destination) = setup();
        destination.policy.max_age = Some(600 * SECOND);
        destination.respond_with(move |_| Err(undelivered.clone()));
        send(&store, &clock, ["a", "b", "c"].map(message)).await;
        let _relay = RunningRelay::for_destination(&store, &clock, &destination);
        run_until(&clock, async || is_queue_empty(&store).await).await;
        assert!((600 * SECOND..605 * SECOND).contains(&clock.monotonic()), "{:?}", clock.monotonic());
        assert_eq!(
            list_dead_letters(&store).await,
            vec![("too_old".to_owned(), 0, "unavailable".to_owned()); 3]
        );
    }
}

#[tokio::test]
async fn backlog_of_a_slow_key_does_not_block_other_keys() {
    let (clock, store, mut destination) = setup();
    destination.policy.at_once = 8;
    destination.script(|text| (if text.starts_with("slow") { SECOND / 10 } else { Duration::ZERO }, Ok(())));
    // The backlog exceeds the relay's window of 1,024 messages.
    let slow: Vec<_> =
        (0..einmal_services::short_or_long(1200, 3000)).map(|number| format!("slow-{number}")).collect();
    send(&store, &clock, slow.iter().map(|text| message(text)).chain([message("other")])).await;
    let _relay = RunningRelay::for_destination(&store, &clock, &destination);
    run_until(&clock, async || destination.confirmed_count() == slow.len() + 1).await;
    let mut confirmed = destination.confirmed();
    let position = confirmed.iter().position(|text| text == "other").unwrap();
    confirmed.remove(position);
    assert!(position < 10 && confirmed == slow, "{position}");
}

#[tokio::test]
async fn delayed_message_is_delivered_when_due_and_does_not_block_its_key() {
    let (clock, store, destination) = setup();
    send(&store, &clock, [message("a-late").after(60 * SECOND), message("a-now")]).await;
    let _relay = RunningRelay::for_destination(&store, &clock, &destination);
    run_until(&clock, async || destination.confirmed_count() == 2).await;
    assert_eq!(destination.confirmed(), ["a-now", "a-late"]);
    let times = destination.tried_at();
    assert!((60 * SECOND..62 * SECOND).contains(&(times[1] - times[0])), "{times:?}");
}

#[test]
fn invalid_relay_setting_is_named_in_the_error() {
    let (_, store, mut destination) = setup();
    let error = |builder: einmal::relay::RelayBuilder| builder.build().unwrap_err().to_string();
    let to = |name: &str, destination: &ScriptedDestination| {
        Relay::builder(store.clone()).destination(name, destination.clone())
    };
    assert!(error(Relay::builder(store.clone())).contains("at least one"));
    assert!(error(to("a", &destination).destination("a", destination.clone())).contains("twice"));
    assert!(error(to("", &destination)).starts_with("destination needs another name"));
    destination.policy = DeliveryPolicy { at_once: 0, ..destination.policy };
    assert_eq!(error(to("a", &destination)), "at_once must be between 1 and 10000, not 0");
}
