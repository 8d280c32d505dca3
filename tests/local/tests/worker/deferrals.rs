//! Tests that `Failure::unavailable` and `Failure::snooze` count no attempt, and end at the policy's maximum age.

mod deadline;

use einmal::jobs::{Job, Jobs};
use einmal::worker::Lanes;
use einmal::{Context, DeadLetterReason, FailReason, Failure, Mode, Policy, Reply, TxHandler};

use crate::common::controlled::*;
use crate::common::inbox::MemoryInbox;
use crate::common::*;
use crate::jobs::RunningJobWorker;

fn snooze() -> Failure {
    Failure::snooze(10 * SECOND)
}

fn one_attempt() -> Policy {
    Policy::builder().max_attempts(1).max_age(2 * MINUTE).shared_tx(8).build().unwrap()
}

#[tokio::test]
async fn unavailable_backs_off_in_every_mode_and_its_health_issue_clears() {
    for mode in [Mode::Enforce, Mode::Observe, Mode::Off] {
        let rig = Rig::default();
        let mut running =
            rig.start(rig.builder(Lanes::Partition).policy(one_attempt()).mode(mode), unavailable);
        rig.set_down(true);
        let handles = push_many(&mut running, "m", 2, 1);
        rig.wait(MINUTE).await;
        assert_degraded(&running, &["dependency is unavailable", "connection refused"]);
        // `Off` has no record, so the message has no age from which the delay could grow.
        assert!(rig.call_count() <= if mode == Mode::Off { 62 } else { 13 }, "{mode}");
        rig.set_down(false);
        rig.settle(&running, &handles).await;
        rig.wait(MINUTE).await;
        assert_eq!((rig.dead_ids(), health(&running).reasons), (vec![], vec![]));
    }
}

#[tokio::test]
async fn max_age_survives_a_restart_and_ends_in_a_dead_letter_with_the_last_error() {
    for failure in [unavailable, || snooze().because("connection refused")] {
        let rig = Rig::default();
        let store = rig.store();
        let builder = || rig.builder(Lanes::Partition).policy(one_attempt());
        let start = || run(builder().build(store.clone(), rig.handler(failure)).unwrap());
        rig.set_down(true);
        let mut first = start();
        let _handles = push_many(&mut first, "m", 1, 1);
        rig.wait(110 * SECOND).await;
        first.kill().await;
        assert_eq!(rig.dead_ids().len(), 0);
        let mut second = start();
        assert!(rig.process(&mut second, "m", 1, 1).await <= 41 * SECOND);
        let dead_letter = rig.dead_letters.published().remove(0);
        assert_eq!(dead_letter.reason.code(), "too_old");
        // 0.1.10 can read only this variant.
        assert!(matches!(dead_letter.reason, DeadLetterReason::Failed(FailReason::Parked(_))));
        assert_eq!(dead_letter.last_error.as_deref(), Some("connection refused"));
    }
}

#[tokio::test]
async fn batch_that_snoozes_as_a_whole_is_not_bisected() {
    let rig = Rig::default();
    let mut running = rig.start_batch(rig.builder(Lanes::None).policy(one_attempt()), snooze);
    rig.set_down(true);
    let handles = push_many(&mut running, "m", 20, 1);
    rig.wait(5 * SECOND).await;
    assert_eq!((rig.call_count(), health(&running).reasons), (1, vec![]));
    rig.set_down(false);
    rig.settle(&running, &handles).await;
    assert_eq!(running.worker.summary().ran_ok, 20);
}

/// Finds its dependency unavailable on the first run of each message.
struct UnavailableOnce(Journal);

#[async_trait::async_trait]
impl TxHandler<MemoryInbox> for UnavailableOnce {
    async fn handle(&self, context: Context, tx: &mut Vec<String>) -> Result<Reply, Failure> {
        let id = context.key().id().as_str();
        self.0.append(id);
        tx.push(id.to_owned());
        if self.0.count(id) == 1 { Err(unavailable()) } else { Ok(Reply::none()) }
    }
}

#[tokio::test]
async fn unavailable_in_a_shared_transaction_commits_nothing_and_counts_no_attempt() {
    let rig = Rig::default();
    let (inbox, builder) = (MemoryInbox::new(&rig.clock), rig.builder(Lanes::None).policy(one_attempt()));
    let mut running = run(builder.build_in_tx(inbox.clone(), UnavailableOnce(Journal::default())).unwrap());
    rig.process(&mut running, "m", 4, 1).await;
    assert_eq!(inbox.rows().into_values().collect::<Vec<_>>(), [1; 4]);
}

#[tokio::test]
async fn delayed_job_snoozes_until_max_age_after_it_was_due() {
    let rig = Rig::default();
    let store = rig.store();
    let jobs = Jobs::builder(store.clone(), "q").clock(rig.clock.shared()).build().unwrap();
    let worker = jobs.worker().policy(one_attempt()).build(store, rig.handler(snooze)).unwrap();
    let running = RunningJobWorker::spawn(worker);
    rig.set_down(true);
    let _ = jobs.enqueue(Job::new("a", "a").after(5 * MINUTE)).await.unwrap();
    rig.wait(6 * MINUTE).await;
    assert!((5..=7).contains(&rig.call_count()), "{}", rig.call_count());
    assert_eq!(running.worker.summary().ran_failed, 0);
    rig.wait(2 * MINUTE).await;
    assert_eq!((running.worker.summary().ran_failed, running.worker.summary().parked), (1, 0));
    running.stop().await;
}
