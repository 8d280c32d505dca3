//! Tests that a job expires as a message does.

use einmal::outbox::Sender;
use einmal::{OnExpired, SledConfig, SledStore, Timestamp};
use einmal_testkit::START;

use super::*;

const MINUTE: Duration = Duration::from_secs(60);

/// Returns a job that has `id` as its payload, and expires `ttl` after the clock's start.
fn expiring(id: &str, ttl: Duration) -> Job {
    let start = SystemTime::UNIX_EPOCH + START.since(Timestamp::MIN);
    Job::new(id, id.to_owned()).expires_at(start + ttl)
}

async fn has_expired(jobs: &Jobs, id: &str) -> bool {
    let Some(Status::Failed(failed)) = jobs.status(id).await.unwrap() else { return false };
    failed.reason.detail().is_some_and(|detail| detail.starts_with("expired"))
}

#[tokio::test]
async fn expired_job_is_dead_lettered_however_it_was_stored() {
    let fixture = Fixture::new();
    let jobs = &fixture.jobs;
    let sending = settings(&fixture.clock, &MemoryDeadLetters::default()).outbox(Outbox::new([jobs.name()]));
    let consumer = Idempotent::without_handler(fixture.store.clone(), sending).unwrap();
    for (name, ttl) in [("late", MINUTE), ("valid", DAY)] {
        jobs.enqueue(expiring(&format!("{name} enqueued"), ttl)).await.unwrap();
        let entry = jobs.entry(expiring(&format!("{name} attached"), ttl)).unwrap();
        fixture.store.queue().unwrap().push(vec![entry]).await.unwrap();
        let message = jobs.message(expiring(&format!("{name} sent"), ttl)).unwrap();
        let work = async |sender: Sender| sender.send(message).map(drop);
        let sent = consumer.run_sending(&crate::common::key(name), None, work).await;
        assert!(matches!(sent, Ok(Answer::Ran(()))), "{sent:?}");
    }
    fixture.clock.advance(MINUTE);
    let _job_worker = fixture.start_gated();
    fixture.wait_until_queue_is_empty().await;
    for way in ["enqueued", "attached", "sent"] {
        assert!(has_expired(jobs, &format!("late {way}")).await, "{way}");
        assert_eq!(fixture.journal.count(&format!("run late {way}")), 0, "{way}");
        assert_eq!(fixture.journal.count(&format!("end valid {way}")), 1, "{way}");
    }
    let dead_letters = jobs.dead_letters(10).await.unwrap();
    assert_eq!(dead_letters.len(), 3);
    assert!(!jobs.redrive(&dead_letters[0]).await.unwrap(), "a redrive skips an expired job");
}

#[tokio::test]
async fn expired_job_runs_if_the_policy_says_so() {
    let fixture = Fixture::new();
    fixture.jobs.enqueue(expiring("a", DAY).expires_at(SystemTime::UNIX_EPOCH)).await.unwrap();
    let journal = fixture.journal.clone();
    let handler = move |context: Context| {
        assert_eq!(context.delivery().expires_at(), Some(Timestamp::MIN), "the last call counts");
        assert_eq!(context.delivery().header("einmal-expires-at").count(), 0);
        journal.append("a");
        std::future::ready(Ok::<_, Failure>(()))
    };
    let worker = fixture.jobs.worker().policy(policy().on_expired(OnExpired::Run).build().unwrap());
    let _job_worker = RunningJobWorker::spawn(worker.handle(handler).unwrap());
    fixture.wait_until_queue_is_empty().await;
    assert_eq!(fixture.journal.lines(), ["a"]);
}

#[tokio::test]
async fn job_that_expires_before_its_retry_releases_its_key() {
    let fixture = Fixture::new();
    fixture.jobs.enqueue(expiring("a", MINUTE).ordering_key("ada")).await.unwrap();
    fixture.jobs.enqueue(expiring("b", 3 * MINUTE).ordering_key("ada")).await.unwrap();
    let journal = fixture.journal.clone();
    let _job_worker = fixture.start(move |context: Context| {
        journal.append(context.key().id().as_str());
        let fails = context.payload() == b"a";
        std::future::ready(if fails { Err(Failure::retry_after(4 * MINUTE)) } else { Ok(()) })
    });
    fixture.journal.wait_len(1).await;
    fixture.wait_until_queue_is_empty().await;
    assert_eq!(fixture.journal.lines(), ["a", "b"]);
    assert!(has_expired(&fixture.jobs, "a").await);
}

#[tokio::test]
async fn neither_a_duplicate_nor_rescheduling_moves_the_expiry_of_a_job() {
    let fixture = Fixture::new();
    let jobs = &fixture.jobs;
    assert_eq!(jobs.enqueue(expiring("a", MINUTE)).await.unwrap(), Enqueued::New);
    assert!(matches!(jobs.enqueue(expiring("a", DAY)).await.unwrap(), Enqueued::Known(_)));
    assert!(jobs.reschedule("a", 2 * MINUTE).await.unwrap());
    fixture.clock.advance(2 * MINUTE);
    let _job_worker = fixture.start_gated();
    run_until(&fixture.clock, async || has_expired(jobs, "a").await).await;
    assert!(fixture.journal.lines().is_empty());
}

/// Advances the clock slowly, because sled writes on its own threads.
async fn tick_until(clock: &ManualClock, mut condition: impl AsyncFnMut() -> bool) {
    with_timeout(async {
        while !condition().await {
            tokio::time::sleep(SECOND / 200).await;
            clock.advance(SECOND / 2);
        }
    })
    .await;
}

/// Such a job gets its record only after the start, and would look like a job that was enqueued under the old date.
#[tokio::test]
async fn sent_job_from_before_a_start_with_an_old_date_waits_for_the_date() {
    let clock = ManualClock::new();
    let folder = tempfile::tempdir().unwrap();
    let open = async || {
        let config = SledConfig::builder(folder.path()).clock(clock.shared()).build().unwrap();
        let store = SledStore::open(config).await.unwrap();
        clock.advance(SECOND);
        (Jobs::builder(store.clone(), "q").clock(clock.shared()).build().unwrap(), store)
    };
    let (jobs, store) = open().await;
    for job in [expiring("a", DAY), Job::new("last write", "").after(30 * DAY)] {
        store.queue().unwrap().push(vec![jobs.entry(job).unwrap()]).await.unwrap();
        clock.advance(60 * MINUTE);
    }
    store.close().await.unwrap();

    clock.set_wall(Timestamp::MIN);
    let (jobs, _store) = open().await;
    let journal = Journal::default();
    let worker = jobs.worker().handle(gated_handler(&journal, &Gates::default())).unwrap();
    let running = RunningJobWorker::spawn(worker);
    tick_until(&clock, async || {
        assert!(journal.lines().is_empty());
        running.worker.health().read_with_details().reasons.concat().contains("set the date")
    })
    .await;
    clock.set_wall(START.after(2 * DAY));
    tick_until(&clock, async || has_expired(&jobs, "a").await).await;
    assert!(journal.lines().is_empty());
}
