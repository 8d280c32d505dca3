//! Decisions of single keys, the archive, and the audit log.

use einmal::operator::{Decided, Decision};
use einmal::outbox::{Bound, Outbox};
use einmal::store::State;
use einmal::{Idempotent, StoreErrorKind};

use super::*;

const FORCE: Decision = Decision::Force(std::time::Duration::from_secs(3600));

impl Night {
    async fn decide(&self, id: &str, decision: Decision) -> Decided {
        self.operator.decide(&key(id), decision, &ada()).await.unwrap()
    }

    async fn state(&self, id: &str) -> Option<State> {
        self.operator.key(&key(id)).await.unwrap().map(|key| key.state)
    }

    /// `later` has failed once, and waits for minutes at its broker.
    async fn with_one_that_waits() -> Self {
        let backoff = einmal::Backoff::default();
        let mut night = Self::with(|settings| settings.policy(policy().backoff(backoff).build().unwrap()));
        night.running().hand.push(delivery(0, "later"));
        settle_down().await;
        night.kill().await;
        night.start();
        night.fix(true);
        assert_eq!(night.state("later").await, Some(State::Released));
        night
    }
}

#[tokio::test]
async fn decisions_are_refused_while_a_key_is_claimed() {
    let mut night = Night::new();
    night.fix(true);
    night.doors.close("a");
    let handle = night.running().hand.push(delivery(0, "a"));
    until(|| !night.seen.lock().unwrap().is_empty()).await;
    let before = night.store.get(&key("a")).await.unwrap();
    for decision in [Decision::Forget, FORCE, Decision::Fail, Decision::Release] {
        assert!(
            matches!(night.decide("a", decision).await, Decided::Refused(why) if why.contains("claimed"))
        );
        assert_eq!(night.decide("nobody", decision).await, Decided::Absent);
    }
    assert_eq!((night.store.get(&key("a")).await.unwrap(), night.state("nobody").await), (before, None));
    night.doors.open("a");
    assert_eq!(handle.wait().await, Fate::Settled);

    for decision in [Decision::Fail, Decision::Release] {
        assert!(matches!(night.decide("a", decision).await, Decided::Refused(why) if why.contains("done")));
    }
    assert_eq!(
        (night.decide("a", FORCE).await, night.state("a").await),
        (Decided::Done, Some(State::Released))
    );
    assert_eq!((night.decide("a", Decision::Forget).await, night.state("a").await), (Decided::Done, None));
}

#[tokio::test]
async fn key_failed_by_an_operator_is_dead_lettered_without_running() {
    let mut night = Night::with_one_that_waits().await;
    assert_eq!(night.decide("later", Decision::Fail).await, Decided::Done);
    night.deliver(["later"]).await;
    let history = night.operator.history(&key("later")).await.unwrap();
    assert_eq!(history.key.unwrap().state, State::Failed);
    assert_eq!(history.letters[0].error.as_deref(), Some("by ada: the bug is fixed"));
    let entry = &history.audit[0];
    assert_eq!(
        (&entry.actor, entry.action.as_str(), entry.what.as_str()),
        (&ada(), "fail", "it was released")
    );
    night.assert_once(&[]);
}

#[tokio::test]
async fn released_key_runs_without_waiting_for_its_backoff() {
    let mut night = Night::with_one_that_waits().await;
    assert_eq!(night.decide("later", Decision::Release).await, Decided::Done);
    assert_eq!(night.operator.key(&key("later")).await.unwrap().unwrap().counters.failures, 1);
    night.running().hand.push(delivery(0, "later"));
    settle_down().await;
    night.assert_once(&["later".into()]);
}

#[tokio::test]
async fn unarchive_restores_dead_letters_and_only_archived_ones_can_be_deleted() {
    let mut night = Night::new();
    night.deliver(ids(300)).await;
    let (operator, actor, before) = (&night.operator, &ada(), night.letters().await);
    pass(&night.clock, 5 * SECOND).await;
    assert!(operator.delete(&night.all().await, actor).await.is_err());
    assert_eq!(operator.archive(&night.all().await, actor).await.unwrap(), 300);
    assert_eq!((night.letters().await.len(), operator.overview().await.unwrap().archived), (0, 300));

    let archived =
        async |limit| operator.select(&Filter { archived: true, limit, ..Filter::default() }).await.unwrap();
    assert!(operator.redrive(&archived(None).await, &RedriveOptions::default(), actor).await.is_err());
    assert_eq!(operator.unarchive(&archived(Some(290)).await, actor).await.unwrap(), 290);
    assert_eq!(operator.delete(&archived(None).await, actor).await.unwrap(), 10);
    assert_eq!(format!("{:?}", night.letters().await), format!("{:?}", &before[..290]));

    night.fix(true);
    assert_eq!(counts(&night.redrive_all().await)[0], 290);
    let audit = operator.audit(10).await.unwrap();
    let audit: Vec<_> = audit.iter().map(|entry| format!("{} {}", entry.action, entry.what)).collect();
    assert_eq!(
        audit,
        ["redrive 290 letters", "delete 10 letters", "unarchive 290 letters", "archive 300 letters"]
    );
}

#[tokio::test]
async fn dead_letters_count_toward_the_outbox_limit_but_archive_and_audit_log_do_not() {
    let mut night = Night::new();
    night.deliver(["a"]).await;
    let outbox = Outbox::new(["mail"]).total(Bound { messages: 1, ..Bound::default() });
    let sender =
        Idempotent::without_handler(night.store.clone(), night.settings.clone().outbox(outbox)).unwrap();
    assert_eq!(sender.check_outbox().await.unwrap_err().kind(), StoreErrorKind::Full);

    night.operator.archive(&night.all().await, &ada()).await.unwrap();
    pass(&night.clock, SECOND).await;
    sender.check_outbox().await.unwrap();
}

#[tokio::test]
async fn message_is_not_settled_until_its_dead_letter_is_stored() {
    let mut night = Night::new();
    // Its failure is the first write, and its letter the second.
    let faults = night.store.faults();
    faults.at(einmal_testkit::Method::SettleMany, 2, einmal_testkit::Fault::ErrorBefore);
    night.deliver(["a"]).await;
    assert_eq!((faults.total(), night.broker.arrived().len(), night.letters().await.len()), (1, 2, 1));
}
