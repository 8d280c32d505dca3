//! Tests of operator decisions on single keys, of the audit log, and of storing and archiving dead letters.

use einmal::operator::{Decided, Decision};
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
        (&ada(), "fail", "it was released")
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
