//! Tests of cancelling, rescheduling and repeating a job that waits.

use std::collections::HashMap;

use super::*;

#[tokio::test]
async fn cancelled_jobs_free_their_capacity_immediately_and_keep_their_ids() {
    let fixture = Fixture::new();
    let jobs =
        Jobs::builder(fixture.store.clone(), "q").clock(fixture.clock.shared()).cancelled_retention(7 * DAY);
    let jobs = jobs.bound(Bound { messages: 100, ..Bound::default() }).build().unwrap();
    let reminder = |id: u32| Job::new(id.to_string(), "").after(30 * DAY);
    for ids in [0..100, 100..200] {
        let results = jobs.enqueue_all(ids.clone().map(reminder)).await.unwrap();
        assert_eq!(Vec::from_iter(results.into_iter().map(Result::unwrap)), vec![Enqueued::New; 100]);
        assert!(jobs.enqueue(reminder(999)).await.is_err());
        for id in ids {
            jobs.cancel(&id.to_string()).await.unwrap();
        }
    }
    fixture.clock.advance(6 * DAY);
    assert_eq!(jobs.enqueue(reminder(0)).await.unwrap(), Enqueued::Known(Status::Cancelled));
    fixture.clock.advance(DAY);
    assert_eq!(jobs.enqueue(reminder(0)).await.unwrap(), Enqueued::New);
}

#[tokio::test]
async fn rescheduled_job_runs_once_at_its_new_time() {
    let fixture = Fixture::new();
    fixture
        .jobs
        .enqueue_all([Job::new("later", "later"), Job::new("sooner", "sooner").after(DAY)])
        .await
        .unwrap();
    assert!(fixture.jobs.reschedule("later", 20 * SECOND).await.unwrap());
    assert!(fixture.jobs.reschedule("sooner", 10 * SECOND).await.unwrap());
    assert!(matches!(fixture.jobs.reschedule("later", Duration::MAX).await, Err(JobError::Invalid(_))));
    let _job_worker = fixture.start_gated();
    for expected in [[0, 0], [1, 0], [1, 1]] {
        run_for(&fixture.clock, 8 * SECOND).await;
        assert_eq!(["end sooner", "end later"].map(|line| fixture.journal.count(line)), expected);
    }
    assert!(is_queue_empty(&fixture.store).await);
    for id in ["later", "unknown"] {
        assert!(!fixture.jobs.reschedule(id, SECOND).await.unwrap());
    }
}

#[tokio::test]
async fn equal_json_values_are_duplicates_and_fingerprints_of_bytes_still_match() {
    let fixture = Fixture::new();
    let enqueue = async |job| fixture.jobs.enqueue(job).await.unwrap();
    let is_conflict = async |job| matches!(fixture.jobs.enqueue(job).await, Err(JobError::Conflict(_)));
    let map = |len: u32| HashMap::<_, _>::from_iter((0..len).map(|key| (key, key)));
    assert_eq!(enqueue(Job::json("new", &map(50)).unwrap()).await, Enqueued::New);
    assert!(matches!(enqueue(Job::json("new", &map(50)).unwrap()).await, Enqueued::Known(_)));
    assert!(is_conflict(Job::json("new", &map(51)).unwrap()).await);
    assert!(is_conflict(Job::new("new", "{}")).await);

    // This is what `Job::json` stored in earlier versions.
    let stored = map(50);
    assert_eq!(enqueue(Job::new("old", serde_json::to_vec(&stored).unwrap())).await, Enqueued::New);
    assert!(matches!(enqueue(Job::json("old", &stored).unwrap()).await, Enqueued::Known(_)));
    assert!(is_conflict(Job::json("old", &map(51)).unwrap()).await);
}
