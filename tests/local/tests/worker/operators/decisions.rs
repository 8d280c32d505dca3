//! Tests of operator decisions on single keys, of the audit log, and of storing and archiving dead letters.

use einmal::operator::{Decided, Decision, Redrivability};
use einmal::outbox::{Bound, Outbox};
use einmal::store::State;
use einmal::{Idempotent, StoreErrorKind};

use super::*;

const FORCE: Decision = Decision::Force(std::time::Duration::from_secs(3600));

impl Fixture {
    async fn decide(&self, id: &str, decision: Decision) -> Decided {
        self.operator.decide(&key(id), decision, &ada()).await.unwrap()
    }

    async fn state(&self, id: &str) -> Option<State> {
        self.operator.key(&key(id)).await.unwrap().map(|key| key.state)
    }

    /// Creates a fixture in which the message "later" has failed once, and has a backoff of several minutes.
    async fn with_message_in_backoff() -> Self {
        let backoff = einmal::Backoff::default();
        let mut fixture =
            Self::with_settings(|settings| settings.policy(policy().backoff(backoff).build().unwrap()));
        fixture.running().source.push(delivery(0, "later"));
        run_until_idle().await;
        fixture.kill().await;
        fixture.start();
        fixture.set_fixed(true);
        assert_eq!(fixture.state("later").await, Some(State::Released));
        fixture
    }
}

#[tokio::test]
async fn decisions_are_refused_while_a_key_is_claimed() {
    let mut fixture = Fixture::new();
    fixture.set_fixed(true);
    fixture.gates.close("a");
    let handle = fixture.running().source.push(delivery(0, "a"));
    yield_until(|| !fixture.deliveries.lock().unwrap().is_empty()).await;
    let before = fixture.store.get(&key("a")).await.unwrap();
    for decision in [Decision::Forget, FORCE, Decision::Fail, Decision::Release] {
        assert!(
            matches!(fixture.decide("a", decision).await, Decided::Refused(reason) if reason.contains("claimed"))
        );
        assert_eq!(fixture.decide("nobody", decision).await, Decided::Absent);
    }
    assert_eq!((fixture.store.get(&key("a")).await.unwrap(), fixture.state("nobody").await), (before, None));
    fixture.gates.open("a");
    assert_eq!(handle.wait().await, Settlement::Settled);

    for decision in [Decision::Fail, Decision::Release] {
        assert!(
            matches!(fixture.decide("a", decision).await, Decided::Refused(reason) if reason.contains("completed"))
        );
    }
    assert_eq!(
        (fixture.decide("a", FORCE).await, fixture.state("a").await),
        (Decided::Done, Some(State::Released))
    );
    assert_eq!(
        (fixture.decide("a", Decision::Forget).await, fixture.state("a").await),
        (Decided::Done, None)
    );
}

#[tokio::test]
async fn key_failed_by_an_operator_is_dead_lettered_without_running() {
    let mut fixture = Fixture::with_message_in_backoff().await;
    assert_eq!(fixture.decide("later", Decision::Fail).await, Decided::Done);
    fixture.deliver(["later"]).await;
    let history = fixture.operator.history(&key("later")).await.unwrap();
    assert_eq!(history.key.unwrap().state, State::Failed);
    assert_eq!(history.letters[0].error.as_deref(), Some("by ada: the bug is fixed"));
    let entry = &history.audit[0];
    assert_eq!(
        (&entry.actor, entry.action.as_str(), entry.what.as_str()),
        (&ada(), "fail", "mark the message as failed; previous state: waiting to run")
    );
    fixture.assert_effects(&[]);
}

#[tokio::test]
async fn released_key_runs_without_waiting_for_its_backoff() {
    let mut fixture = Fixture::with_message_in_backoff().await;
    assert_eq!(fixture.decide("later", Decision::Release).await, Decided::Done);
    assert_eq!(fixture.operator.key(&key("later")).await.unwrap().unwrap().counters.failures, 1);
    fixture.running().source.push(delivery(0, "later"));
    run_until_idle().await;
    fixture.assert_effects(&["later".into()]);
}

#[tokio::test]
async fn no_sequence_of_decisions_strands_a_dead_letter() {
    let all = [
        FORCE,
        Decision::Force(std::time::Duration::MAX),
        Decision::Forget,
        Decision::Fail,
        Decision::Release,
    ];
    let (mut fixture, ids) = (Fixture::new(), ids(125));
    fixture.deliver(&ids).await;
    for (number, id) in ids.iter().enumerate() {
        let decisions = [number / 25, number / 5 % 5, number % 5].map(|index| all[index]);
        for decision in decisions {
            fixture.decide(id, decision).await;
        }
        let history = fixture.operator.history(&key(id)).await.unwrap();
        assert_eq!(history.redrivable.as_ref(), Some(&history.letters[0].id), "{decisions:?}");
    }
    fixture.set_fixed(true);
    assert_eq!(counts(&fixture.redrive_all().await), [125, 0, 0, 0, 0, 0, 0]);
    fixture.deliver(&ids).await;
    fixture.assert_effects(&ids);
    assert!(fixture.dead_letters().await.is_empty());
}

#[tokio::test]
async fn forced_message_with_two_dead_letters_and_a_redelivery_runs_once() {
    use Redrivability::{Completed, FailedAgain, InProgress, Ready};
    let mut fixture = Fixture::new();
    fixture.deliver(["a"]).await;
    fixture.force_and_deliver("a").await;
    let (operator, dead_letters) = (fixture.operator.clone(), fixture.dead_letters().await);
    let state = async |index: usize| operator.redrivability(&dead_letters[index]).await.unwrap();
    assert_eq!([state(0).await, state(1).await], [FailedAgain, Ready]);
    fixture.decide("a", FORCE).await;
    assert_eq!([state(0).await, state(1).await], [Ready, Ready]);

    fixture.set_fixed(true);
    fixture.gates.close("a");
    let id = fixture.start_redrive(&fixture.select_all().await, RedriveOptions::default()).await;
    drive(&fixture.clock, yield_until(|| fixture.deliveries.lock().unwrap().len() == 3)).await;
    let redelivery = fixture.running().source.push(delivery(9, "a"));
    advance_time(&fixture.clock, 3 * SECOND).await;
    assert_eq!(state(1).await, InProgress);
    fixture.gates.open("a");
    drive(&fixture.clock, redelivery.wait()).await;
    assert_eq!(counts(&fixture.wait_for_end(&id).await), [1, 0, 0, 1, 0, 0, 0]);
    assert_eq!(state(1).await, Completed);
    assert_eq!(counts(&fixture.redrive_all().await), [0, 1, 0, 0, 0, 0, 0]);
    fixture.assert_effects(&["a".into()]);
}

#[tokio::test]
async fn redrive_of_a_group_is_described_by_its_error() {
    let mut fixture = Fixture::new();
    fixture.deliver(["a-1: HTTP 503", "a-2: HTTP 503", "a-3: HTTP 402", "a-4: HTTP 503"]).await;
    let group = fixture.operator.groups(&Filter::default()).await.unwrap().remove(0).id.unwrap();
    let filter = Filter { group: Some(group.clone()), ..Filter::default() };
    let selection = fixture.operator.select(&filter).await.unwrap();
    fixture.set_fixed(true);
    let redrive =
        fixture.wait_for_end(&fixture.start_redrive(&selection, RedriveOptions::default()).await).await;
    fixture.assert_effects(&[1, 2, 4].map(|number| format!("a-{number}: HTTP 503")));
    fixture.operator.stop_redrive(&redrive, &ada()).await.unwrap();
    let audit = fixture.operator.audit(2).await.unwrap();
    for what in [&redrive.what.unwrap(), &audit[0].what, &audit[1].what] {
        assert!(what.contains("no rate for #: HTTP 503") && !what.contains(&group), "{what}");
    }
}

#[tokio::test]
async fn unarchive_restores_dead_letters_and_only_archived_ones_can_be_deleted() {
    let mut fixture = Fixture::new();
    fixture.deliver(ids(300)).await;
    let (operator, actor, before) = (&fixture.operator, &ada(), fixture.dead_letters().await);
    advance_time(&fixture.clock, 5 * SECOND).await;
    assert!(operator.delete(&fixture.select_all().await, actor).await.is_err());
    assert_eq!(operator.archive(&fixture.select_all().await, actor).await.unwrap(), 300);
    assert_eq!((fixture.dead_letters().await.len(), operator.overview().await.unwrap().archived), (0, 300));

    let archived =
        async |limit| operator.select(&Filter { archived: true, limit, ..Filter::default() }).await.unwrap();
    assert!(operator.redrive(&archived(None).await, &RedriveOptions::default(), actor).await.is_err());
    assert_eq!(operator.unarchive(&archived(Some(290)).await, actor).await.unwrap(), 290);
    assert_eq!(operator.delete(&archived(None).await, actor).await.unwrap(), 10);
    assert_eq!(format!("{:?}", fixture.dead_letters().await), format!("{:?}", &before[..290]));

    fixture.set_fixed(true);
    assert_eq!(counts(&fixture.redrive_all().await)[0], 290);
    let audit = operator.audit(10).await.unwrap();
    let audit: Vec<_> = audit.iter().map(|entry| format!("{} {}", entry.action, entry.what)).collect();
    assert_eq!(
        audit,
        [
            "redrive 290 dead letters",
            "delete 10 dead letters",
            "unarchive 290 dead letters",
            "archive 300 dead letters"
        ]
        .map(|action| format!("{action} with error \"no rate for #\""))
    );
}

#[tokio::test]
async fn dead_letters_count_toward_the_outbox_limit_but_archive_and_audit_log_do_not() {
    let mut fixture = Fixture::new();
    fixture.deliver(["a"]).await;
    let outbox = Outbox::new(["mail"]).total(Bound { messages: 1, ..Bound::default() });
    let sender =
        Idempotent::without_handler(fixture.store.clone(), fixture.settings.clone().outbox(outbox)).unwrap();
    assert_eq!(sender.check_outbox().await.unwrap_err().kind(), StoreErrorKind::Full);

    fixture.operator.archive(&fixture.select_all().await, &ada()).await.unwrap();
    advance_time(&fixture.clock, SECOND).await;
    sender.check_outbox().await.unwrap();
}

#[tokio::test]
async fn message_is_not_settled_until_its_dead_letter_is_stored() {
    let mut fixture = Fixture::new();
    // The first write records the failure, and the second write stores the dead letter.
    let faults = fixture.store.faults();
    faults.at(einmal_testkit::Method::SettleMany, 2, einmal_testkit::Fault::ErrorBefore);
    fixture.deliver(["a"]).await;
    assert_eq!(
        (faults.total(), fixture.broker_dlq.published().len(), fixture.dead_letters().await.len()),
        (1, 2, 1)
    );
}
