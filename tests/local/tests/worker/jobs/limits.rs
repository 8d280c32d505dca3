//! Tests of job queues at their limits: full queues, unreadable entries, and invalid jobs and settings.

use super::*;

#[tokio::test]
async fn full_queue_refuses_batches_with_new_jobs_but_still_recognizes_known_jobs() {
    // With `reserve`, the queue accepts twice as many jobs as its limit.
    for (has_reserve, capacity) in [(false, 3), (true, 6)] {
        let fixture = Fixture::new();
        let builder =
            Jobs::builder(fixture.store.clone(), "q").clock(fixture.clock.shared()).reserve(has_reserve);
        let jobs = builder.bound(Bound { messages: 3, ..Bound::default() }).build().unwrap();
        let job = |number: u32| Job::new(number.to_string(), "");
        for number in 0..capacity {
            assert_eq!(jobs.enqueue(job(number)).await.unwrap(), Enqueued::New);
        }
        let Err(JobError::Store(full)) = jobs.enqueue_all([job(0), job(capacity)]).await else {
            panic!("the queue must be full")
        };
        assert_eq!(
            full.to_string(),
            format!(
                "the queue is full: {capacity} messages wait for \"jobs:q\"; run its worker, or raise its limit"
            )
        );
        assert!(matches!(jobs.enqueue(job(0)).await.unwrap(), Enqueued::Known(_)));
        assert!(matches!(jobs.enqueue(Job::new("0", "other")).await, Err(JobError::Conflict(_))));

        let _job_worker = fixture.start_gated();
        fixture.wait_until_queue_is_empty().await;
        run_for(&fixture.clock, SECOND).await;
        assert_eq!(jobs.enqueue(job(capacity)).await.unwrap(), Enqueued::New);
    }
}

#[tokio::test]
async fn key_claimed_outside_the_queue_is_not_reported_as_accepted() {
    let fixture = Fixture::new();
    let idempotent = Idempotent::without_handler(
        fixture.store.clone(),
        settings(&fixture.clock, &MemoryDeadLetters::default()),
    )
    .unwrap();
    let work = async || {
        assert!(matches!(fixture.jobs.enqueue(Job::new("a", "a")).await, Err(JobError::InProgress(_))));
        Err::<(), _>("it fails")
    };
    assert!(!matches!(idempotent.run(&key("a"), None, work).await, Ok(Answer::Ran(()))));
    assert_eq!(fixture.enqueue("a").await, Enqueued::New);
}

#[tokio::test]
async fn handler_enqueues_jobs_with_its_outcome_even_if_its_own_queue_is_full() {
    let fixture = Fixture::new();
    let (jobs, journal) = (fixture.jobs.clone(), fixture.journal.clone());
    let handler = move |context: Context| {
        let (jobs, journal) = (jobs.clone(), journal.clone());
        async move {
            journal.append(String::from_utf8_lossy(context.payload()));
            if context.payload() == b"first" {
                context.send(jobs.message(Job::new(format!("of {}", context.attempt()), "sent"))?)?;
                context.send(jobs.message(Job::new("twice", "twice"))?)?;
                context.send(jobs.message(Job::new("twice", "twice"))?)?;
                context.send(Message::to(jobs.name().to_owned()).payload("plain"))?;
            }
            if (context.payload(), context.attempt()) == (b"first", 1) {
                Err(Failure::retry("not yet"))
            } else {
                Ok(())
            }
        }
    };
    let outbox = Outbox::new([""; 0]).destination(fixture.jobs.name(), Bound { messages: 1, bytes: 1 });
    let _job_worker = RunningJobWorker::spawn(
        fixture.worker().outbox(outbox).build(fixture.store.clone(), handler).unwrap(),
    );
    fixture.enqueue("first").await;
    fixture.wait_until_queue_is_empty().await;
    assert_eq!(["first", "sent", "twice", "plain"].map(|line| fixture.journal.count(line)), [2, 1, 1, 1]);
    assert!(matches!(
        (fixture.status("of 1").await, fixture.status("of 2").await),
        (None, Some(Status::Done(_)))
    ));
}

#[tokio::test]
async fn unreadable_entry_is_dead_lettered_and_does_not_block_other_jobs() {
    let fixture = Fixture::new();
    let (queue, id) = (QueueName::new(fixture.jobs.name()).unwrap(), EntryId::from_bytes([7; 16]));
    let entry = Entry { queue, id, order: 7, delay: Duration::ZERO, body: "\x09of a later version".into() };
    fixture.store.queue().unwrap().push(vec![entry]).await.unwrap();
    fixture.enqueue("a").await;
    let _job_worker = fixture.start_gated();
    fixture.wait_until_queue_is_empty().await;
    let dead_letters = fixture.jobs.dead_letters(10).await.unwrap();
    assert_eq!(
        (&*dead_letters[0].reason, fixture.jobs.redrive(&dead_letters[0]).await.unwrap()),
        ("unreadable", false)
    );
    assert_eq!(fixture.journal.count("end a"), 1);
}

#[tokio::test]
async fn job_delivery_is_an_ordinary_message_for_another_handler() {
    let fixture = Fixture::new();
    let inner = gated_handler(&fixture.journal, &fixture.gates);
    let inner = Idempotent::new(
        fixture.store.clone(),
        inner,
        settings(&fixture.clock, &MemoryDeadLetters::default()),
    )
    .unwrap();
    let _job_worker = fixture.start(move |context: Context| {
        let inner = inner.clone();
        async move {
            let disposition = inner.process(context.delivery(), context.cancelled()).await;
            assert!(matches!(disposition, Disposition::Settle(Settled::Ran { .. })), "{disposition:?}");
            Ok::<_, Failure>(())
        }
    });
    fixture.jobs.enqueue(Job::new("a", "a").header("message-id", "own")).await.unwrap();
    assert!(matches!(
        drive(&fixture.clock, fixture.jobs.wait("a", DAY)).await.unwrap(),
        Some(Status::Done(_))
    ));
}

#[tokio::test]
async fn invalid_settings_and_jobs_are_refused_with_a_specific_error() {
    let fixture = Fixture::new();
    let without_queue = crate::common::inbox::MemoryInbox::new(&fixture.clock);
    assert!(
        Jobs::builder(without_queue, "q")
            .build()
            .unwrap_err()
            .to_string()
            .contains("needs a store with a queue")
    );
    assert_eq!(Jobs::builder(fixture.store.clone(), "").build().unwrap_err().field(), "name");
    let elsewhere =
        fixture.worker().build(MemoryStore::default(), gated_handler(&fixture.journal, &fixture.gates));
    assert_eq!(elsewhere.unwrap_err().field(), "store");
    assert!(matches!(fixture.jobs.enqueue(Job::new("", "")).await, Err(JobError::Id(_))));
    assert!(matches!(
        fixture.jobs.enqueue(Job::new("a", "").after(4000 * DAY)).await,
        Err(JobError::Invalid(_))
    ));
    assert!(matches!(
        fixture.jobs.enqueue(Job::new("a", vec![0; 32 << 20])).await,
        Err(JobError::Invalid(_))
    ));
    assert!(is_queue_empty(&fixture.store).await);
}
