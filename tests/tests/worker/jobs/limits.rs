//! Full queues, and what can't be a job.

use super::*;

#[tokio::test]
async fn full_queue_refuses_batches_with_new_jobs_but_still_recognizes_known_jobs() {
    for (has_reserve, most) in [(false, 3), (true, 6)] {
        let bench = Bench::new();
        let builder =
            Jobs::builder(bench.store.clone(), "q").clock(bench.clock.shared()).reserve(has_reserve);
        let jobs = builder.bound(Bound { messages: 3, ..Bound::default() }).build().unwrap();
        let job = |number: u32| Job::new(number.to_string(), "");
        for number in 0..most {
            assert_eq!(jobs.enqueue(job(number)).await.unwrap(), Enqueued::New);
        }
        let Err(JobError::Store(full)) = jobs.enqueue_all([job(0), job(most)]).await else {
            panic!("it is full")
        };
        assert_eq!(
            full.to_string(),
            format!(
                "the queue is full: {most} messages wait for \"jobs:q\"; run its worker, or raise its bound"
            )
        );
        assert!(matches!(jobs.enqueue(job(0)).await.unwrap(), Enqueued::Known(_)));
        assert_eq!(jobs.enqueue(Job::new("0", "other")).await.unwrap(), Enqueued::Conflict);

        let _working = bench.start_gated();
        bench.drained().await;
        run_for(&bench.clock, SECOND).await;
        assert_eq!(jobs.enqueue(job(most)).await.unwrap(), Enqueued::New);
    }
}

#[tokio::test]
async fn key_claimed_outside_the_queue_is_not_reported_as_accepted() {
    let bench = Bench::new();
    let once = Idempotent::without_handler(bench.store.clone(), settings(&bench.clock, &Letters::default()))
        .unwrap();
    let work = async || {
        assert_eq!(bench.enqueue("a").await, Enqueued::InProgress);
        Err::<(), _>("it fails")
    };
    assert!(!matches!(once.run(&key("a"), None, work).await, Ok(Answer::Ran(()))));
    assert_eq!(bench.enqueue("a").await, Enqueued::New);
}

#[tokio::test]
async fn handler_enqueues_jobs_with_its_outcome_even_if_its_own_queue_is_full() {
    let bench = Bench::new();
    let (jobs, journal) = (bench.jobs.clone(), bench.journal.clone());
    let handler = move |context: Context| {
        let (jobs, journal) = (jobs.clone(), journal.clone());
        async move {
            journal.note(String::from_utf8_lossy(context.payload()));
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
    let outbox = Outbox::new([""; 0]).destination(bench.jobs.name(), Bound { messages: 1, bytes: 1 });
    let _working = Working::of(bench.worker().outbox(outbox).build(bench.store.clone(), handler).unwrap());
    bench.enqueue("first").await;
    bench.drained().await;
    assert_eq!(["first", "sent", "twice", "plain"].map(|line| bench.journal.count(line)), [2, 1, 1, 1]);
    assert!(matches!(
        (bench.status("of 1").await, bench.status("of 2").await),
        (None, Some(Status::Done(_)))
    ));
}

#[tokio::test]
async fn unreadable_entry_is_dead_lettered_and_does_not_block_other_jobs() {
    let bench = Bench::new();
    let (queue, id) = (QueueName::new(bench.jobs.name()).unwrap(), EntryId::from_bytes([7; 16]));
    let entry = Entry { queue, id, order: 7, delay: Duration::ZERO, body: "\x09of a later version".into() };
    bench.store.queue().unwrap().push(vec![entry]).await.unwrap();
    bench.enqueue("a").await;
    let _working = bench.start_gated();
    bench.drained().await;
    let letters = bench.jobs.dead_letters(10).await.unwrap();
    assert_eq!((&*letters[0].reason, bench.jobs.redrive(&letters[0]).await.unwrap()), ("unreadable", false));
    assert_eq!(bench.journal.count("end a"), 1);
}

#[tokio::test]
async fn job_delivery_is_an_ordinary_message_for_another_handler() {
    let bench = Bench::new();
    let inner = gated(&bench.journal, &bench.doors);
    let inner =
        Idempotent::new(bench.store.clone(), inner, settings(&bench.clock, &Letters::default())).unwrap();
    let _working = bench.start(move |context: Context| {
        let inner = inner.clone();
        async move {
            let disposition = inner.process(context.delivery(), context.cancelled()).await;
            assert!(matches!(disposition, Disposition::Settle(Settled::Ran { .. })), "{disposition:?}");
            Ok::<_, Failure>(())
        }
    });
    bench.jobs.enqueue(Job::new("a", "a").header("message-id", "own")).await.unwrap();
    assert!(matches!(drive(&bench.clock, bench.jobs.wait("a", DAY)).await.unwrap(), Some(Status::Done(_))));
}

#[tokio::test]
async fn invalid_settings_and_jobs_are_refused_with_a_specific_error() {
    let bench = Bench::new();
    let without_queue = crate::common::inbox::Inbox::new(&bench.clock);
    assert!(
        Jobs::builder(without_queue, "q")
            .build()
            .unwrap_err()
            .to_string()
            .contains("needs a store with a queue")
    );
    assert_eq!(Jobs::builder(bench.store.clone(), "").build().unwrap_err().field(), "name");
    let elsewhere = bench.worker().build(MemoryStore::default(), gated(&bench.journal, &bench.doors));
    assert_eq!(elsewhere.unwrap_err().field(), "store");
    assert!(matches!(bench.jobs.enqueue(Job::new("", "")).await, Err(JobError::Id(_))));
    assert!(matches!(
        bench.jobs.enqueue(Job::new("a", "").after(4000 * DAY)).await,
        Err(JobError::Invalid(_))
    ));
    assert!(matches!(bench.jobs.enqueue(Job::new("a", vec![0; 32 << 20])).await, Err(JobError::Invalid(_))));
    assert!(is_empty(&bench.store).await);
}
