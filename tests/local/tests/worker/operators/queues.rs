//! Tests of listing, cancelling and hurrying jobs and outbox messages.

use einmal::jobs::{Job, Jobs, Status};
use einmal::operator::{EntryChange, EntryState, QueueEntry};
use einmal::relay::Undelivered;
use tokio_util::sync::CancellationToken;

use super::pause::setup;
use super::*;
use crate::common::controlled::MINUTE;
use crate::common::outbox::{RunningRelay, ScriptedDestination, message, send};

async fn all_pages(operator: &Operator, queue: &str, state: EntryState) -> Vec<QueueEntry> {
    let (mut entries, mut after) = (Vec::new(), None::<String>);
    loop {
        let page = operator.entries(queue, Some(state), after.as_deref(), 2).await.unwrap();
        assert!(page.entries.len() <= 2);
        entries.extend(page.entries);
        let Some(next) = page.next else { return entries };
        after = Some(next);
    }
}

#[tokio::test]
async fn jobs_are_listed_by_state_and_can_be_cancelled_or_run_now() {
    let ((rig, store, operator), gates) = (setup(), Gates::default());
    let jobs = Jobs::builder(store, "q").clock(rig.clock.shared()).build().unwrap();
    let (queue, due_at) = (jobs.name(), operator.now().after(60 * MINUTE));
    jobs.enqueue_all(ids(5).into_iter().map(|id| Job::new(id, "").after(60 * MINUTE))).await.unwrap();
    jobs.enqueue(Job::new("held", "")).await.unwrap();
    assert_eq!(all_pages(&operator, queue, EntryState::Waiting).await[0].id, "held");
    let scheduled = all_pages(&operator, queue, EntryState::Scheduled).await;
    assert_eq!(scheduled.iter().map(|entry| entry.id.clone()).collect::<Vec<_>>(), ids(5));
    assert_eq!(scheduled[0].due_at, Some(due_at));

    gates.close("held");
    let calls = rig.calls.clone();
    let handler = move |context: Context| {
        let gates = gates.clone();
        calls.append(context.key().id().as_str());
        async move {
            gates.wait(context.key().id().as_str()).await;
            Ok::<_, Failure>(())
        }
    };
    let worker = jobs.worker().handle(handler).unwrap();
    tokio::spawn(async move { worker.run(CancellationToken::new()).await });
    assert_eq!(
        operator.run_entry_now(queue, &scheduled[4].handle, &ada()).await.unwrap(),
        EntryChange::Applied
    );
    for expected in [EntryChange::Applied, EntryChange::NotFound] {
        assert_eq!(operator.cancel_entry(queue, "m-1", &ada()).await.unwrap(), expected);
    }
    rig.wait(3 * SECOND).await;
    assert_eq!(rig.calls.lines(), ["held", "m-4"]);
    assert_eq!(jobs.status("m-1").await.unwrap(), Some(Status::Cancelled));
    assert!(matches!(operator.run_entry_now(queue, "held", &ada()).await.unwrap(), EntryChange::Refused(_)));
    assert_eq!(operator.cancel_entry(queue, "held", &ada()).await.unwrap(), EntryChange::Requested);
    assert!(all_pages(&operator, queue, EntryState::Running).await[0].cancel_requested);
    let actions: Vec<_> = operator.audit(10).await.unwrap().into_iter().map(|entry| entry.action).collect();
    assert_eq!(actions, ["cancel", "cancel", "run-now"]);
    for (queue, after) in [("einmal:audit", None), ("", None), (queue, Some("aä"))] {
        assert!(operator.entries(queue, None, after, 1).await.is_err());
    }
}

#[tokio::test]
async fn outbox_message_that_is_cancelled_during_an_outage_is_not_delivered() {
    let (rig, store, operator) = setup();
    let destination = ScriptedDestination::new(&rig.clock);
    destination.respond_with(|_| Err(Undelivered::down("connection refused")));
    send(&store, &rig.clock, ["a-1", "a-2", "a-3", "a-4"].map(message)).await;
    let _relay = RunningRelay::for_destination(&store, &rig.clock, &destination);
    rig.wait(5 * SECOND).await;
    for entry in all_pages(&operator, "out", EntryState::Waiting).await.iter().step_by(2) {
        assert_eq!(
            operator.cancel_entry("out", &entry.handle, &ada()).await.unwrap(),
            EntryChange::Requested
        );
    }
    rig.wait(2 * SECOND).await;
    destination.respond_with(|_| Ok(()));
    rig.wait(MINUTE).await;
    assert_eq!(destination.confirmed(), ["a-2", "a-4"]);
    assert_eq!(operator.overview().await.unwrap().queues[0].dead_letters["cancelled"], 2);
}

#[tokio::test]
async fn run_now_ends_the_backoff_of_an_outbox_message_and_keeps_its_order() {
    let (rig, store, operator) = setup();
    let destination = ScriptedDestination::new(&rig.clock);
    destination.respond_with(|_| Err(Undelivered::failed("HTTP 503").retry_after(30 * MINUTE)));
    send(&store, &rig.clock, ["a-1", "a-2"].map(message)).await;
    let _relay = RunningRelay::for_destination(&store, &rig.clock, &destination);
    rig.wait(SECOND).await;
    destination.respond_with(|_| Ok(()));
    rig.wait(10 * SECOND).await;
    let entry = all_pages(&operator, "out", EntryState::Scheduled).await.remove(0);
    assert_eq!((entry.failed_attempts, entry.last_error.as_deref()), (1, Some("HTTP 503")));
    assert_eq!(operator.run_entry_now("out", &entry.id, &ada()).await.unwrap(), EntryChange::Applied);
    rig.wait(3 * SECOND).await;
    assert_eq!(destination.confirmed(), ["a-1", "a-2"]);
}

#[cfg(unix)]
#[tokio::test]
async fn outbox_messages_are_listed_and_cancelled_through_the_socket() {
    use einmal::store::embedded::SocketStore;
    use einmal::{Idempotent, SledConfig, SledStore};

    let directory = tempfile::tempdir().unwrap();
    let store = SledStore::open(SledConfig::new(directory.path()).unwrap()).await.unwrap();
    let idempotent =
        Idempotent::without_handler(store, outbox::outbox_settings(&ManualClock::new())).unwrap();
    let work = async |sender: einmal::outbox::Sender| {
        [message("a"), message("b").after(60 * MINUTE)]
            .into_iter()
            .try_for_each(|message| sender.send(message).map(drop))
    };
    let _ = idempotent.run_sending(&key("k"), None, work).await.unwrap();
    let operator = Operator::new(SocketStore::connect(directory.path()).await.unwrap().unwrap());
    let delayed = all_pages(&operator, "out", EntryState::Scheduled).await.remove(0);
    assert!(delayed.due_at.is_some());
    assert_eq!(operator.cancel_entry("out", &delayed.handle, &ada()).await.unwrap(), EntryChange::Applied);
    let due = all_pages(&operator, "out", EntryState::Waiting).await.remove(0);
    assert_eq!(operator.cancel_entry("out", &due.handle, &ada()).await.unwrap(), EntryChange::Applied);
    assert_eq!(operator.entry("out", &due.handle).await.unwrap(), None);
}

#[tokio::test]
async fn delivery_is_reported_as_running_only_while_an_operator_watches() {
    let (rig, store, operator) = setup();
    let mut destination = ScriptedDestination::new(&rig.clock);
    destination.policy.time_limit = 2 * MINUTE;
    destination.script(|_| (MINUTE, Ok(())));
    send(&store, &rig.clock, ["a-1", "a-2"].map(message)).await;
    let _relay = RunningRelay::for_destination(&store, &rig.clock, &destination);
    rig.wait(5 * SECOND).await;
    assert_eq!(all_pages(&operator, "out", EntryState::Running).await, []);
    tokio::join!(operator.watch_deliveries("out"), rig.wait(3 * SECOND)).0.unwrap();
    let running = all_pages(&operator, "out", EntryState::Running).await;
    assert_eq!(running.len(), 1);
    rig.wait(30 * SECOND).await;
    assert_eq!(all_pages(&operator, "out", EntryState::Running).await, []);

    assert_eq!(operator.cancel_entry("out", &running[0].id, &ada()).await.unwrap(), EntryChange::Requested);
    rig.wait(5 * SECOND).await;
    assert_eq!(destination.tried(), ["a-1"], "the key's next message waits for the delivery in flight");
    rig.wait(2 * MINUTE).await;
    assert_eq!(destination.confirmed(), ["a-1", "a-2"]);
}

#[tokio::test]
async fn sent_job_is_changed_during_its_backoff_but_not_while_it_runs() {
    let ((rig, store, operator), gates) = (setup(), Gates::default());
    let jobs = Jobs::builder(store.clone(), "q").clock(rig.clock.shared()).build().unwrap();
    let entries = ["held", "unwanted", "urgent"].map(|id| jobs.entry(Job::new(id, "")).unwrap());
    einmal::DedupStore::queue(&store).unwrap().push(entries.into()).await.unwrap();
    gates.close("held");
    let (calls, queue) = (rig.calls.clone(), jobs.name());
    let handler = move |context: Context| {
        let gates = gates.clone();
        calls.append(context.key().id().as_str());
        async move {
            gates.wait(context.key().id().as_str()).await;
            Err::<(), _>(Failure::retry_after(MINUTE))
        }
    };
    let worker = jobs.worker().handle(handler).unwrap();
    tokio::spawn(async move { worker.run(CancellationToken::new()).await });
    rig.wait(3 * SECOND).await;
    assert!(matches!(operator.cancel_entry(queue, "held", &ada()).await.unwrap(), EntryChange::Refused(_)));
    assert_eq!(operator.cancel_entry(queue, "unwanted", &ada()).await.unwrap(), EntryChange::Applied);
    assert_eq!(operator.run_entry_now(queue, "urgent", &ada()).await.unwrap(), EntryChange::Applied);
    rig.wait(3 * SECOND).await;
    assert_eq!(rig.calls.lines()[3..], ["urgent"]);
    rig.wait(2 * MINUTE).await;
    assert_eq!(rig.calls.lines().iter().filter(|id| *id == "unwanted").count(), 1);
}
