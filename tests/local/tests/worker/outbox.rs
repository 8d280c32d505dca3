//! Tests that the messages a handler sends are stored atomically with its outcome.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use einmal::outbox::{Bound, Message, Outbox, SendError, Sender};
use einmal::relay::Outgoing;
use einmal::store::queue::ListKind;
use einmal::worker::{Lanes, Worker};
use einmal::{
    Answer, Answers, BatchTxHandler, Context, DedupStore, Disposition, Failure, FjallConfig, FjallStore,
    FjallTx, Handler, Idempotent, Incomplete, Mode, Reply, RunError, SledConfig, SledStore, StoreErrorKind,
    TransactionalStore, TxHandler,
};
use einmal_testkit::{Fault, ManualClock, Method, Settlement};
use tokio_util::sync::CancellationToken;

use crate::common::outbox::{
    RunningRelay, ScriptedDestination, list, message, outbox_settings, run_for, run_until, store, text,
    waiting, waiting_texts,
};
use crate::common::{
    self, MemoryDeadLetters, SECOND, config, delivery, drive, header, key, settings, start, with_timeout,
};

/// Sends a message with the text "{payload}-{attempt}".
async fn forward(context: Context) -> Result<(), Failure> {
    context.send(message(&format!(
        "{}-{}",
        String::from_utf8_lossy(context.payload()),
        context.attempt()
    )))?;
    Ok(())
}

async fn process<S: DedupStore, H: einmal::Run>(idempotent: &Idempotent<S, H>, id: &str) -> Disposition {
    with_timeout(idempotent.process(&delivery(0, id), &CancellationToken::new())).await
}

#[tokio::test]
async fn only_the_attempt_with_a_stored_outcome_sends_messages() {
    for lanes in [Lanes::Partition, Lanes::None] {
        let clock = ManualClock::new();
        let store = store(&clock);
        let handler = |context: Context| async move {
            forward(context.clone()).await?;
            match (context.payload(), context.attempt()) {
                (b"fails", 1) => Err(Failure::retry("not now")),
                (b"panics", 1) => panic!("on purpose"),
                (b"ignored", _) => Err(Failure::ignore()),
                (b"rejected", _) => Err(Failure::reject("no")),
                _ => Ok(()),
            }
        };
        let mut running = start(store.clone(), handler, outbox_settings(&clock), config(lanes));
        for (offset, id) in (0..).zip(["a", "fails", "a", "ignored", "panics", "rejected"]) {
            running.source.push(delivery(offset, id));
        }
        assert_eq!(drive(&clock, running.source.wait_all()).await, [Settlement::Settled; 6]);
        let mut sent = waiting_texts(&store).await;
        sent.sort();
        assert_eq!(sent, ["a-1", "fails-2", "panics-2"], "{lanes:?}");
    }
}

#[tokio::test]
async fn store_faults_neither_duplicate_nor_reorder_sent_messages() {
    for seed in 0..einmal_services::short_or_long(2, 8) {
        let clock = ManualClock::new();
        let store = store(&clock);
        store.faults().seeded(seed, 0.3, &Fault::ERRORS);
        let handler =
            |context: Context| async move { context.send(message(context.key().id().as_str())).map(drop) };
        let mut running = start(store.clone(), handler, outbox_settings(&clock), config(Lanes::Partition));
        let ids: Vec<_> = (0..200).map(|number| format!("k-{number}")).collect();
        for (offset, id) in (0..).zip(&ids) {
            running.source.push(delivery(offset, id));
        }
        drive(&clock, running.source.wait_all()).await;
        assert!(store.faults().total() > 0);
        assert_eq!(waiting_texts(store.inner()).await, ids, "seed {seed}");
    }
}

#[tokio::test]
async fn retries_send_the_same_ids_and_a_forced_run_sends_new_ids() {
    let (clock, ids) = (ManualClock::new(), Arc::new(Mutex::new(Vec::new())));
    let recorded = Arc::clone(&ids);
    let handler = move |context: Context| {
        let sent = [message("a"), message("a").named("0"), message("a")]
            .map(|message| context.send(message).unwrap());
        recorded.lock().unwrap().push(sent);
        std::future::ready(if context.attempt() == 1 { Err(Failure::retry("not now")) } else { Ok(()) })
    };
    let idempotent = Idempotent::new(store(&clock), handler, outbox_settings(&clock)).unwrap();
    for _ in 0..2 {
        let _ = process(&idempotent, "a").await;
    }
    let operator = einmal::operator::Operator::new(idempotent.store().clone()).with_clock(clock.shared());
    let force = einmal::operator::Decision::Force(common::LEASE);
    operator.decide(&key("a"), force, &einmal::operator::Actor::new("ada", "a test")).await.unwrap();
    let _ = process(&idempotent, "a").await;
    let [first, second, forced] = ids.lock().unwrap()[..] else { panic!("expected three runs") };
    assert_eq!(first, second);
    assert!(first[0] != first[1] && first[0] != first[2] && forced.iter().all(|id| !first.contains(id)));
    assert!(waiting(idempotent.store()).await.iter().map(Outgoing::id).eq(first));
}

#[tokio::test]
async fn invalid_message_is_refused_by_send() {
    let (clock, contexts) = (ManualClock::new(), Arc::new(Mutex::new(Vec::new())));
    let saved = Arc::clone(&contexts);
    let handler = move |context: Context| {
        if context.payload() == b"sends" {
            let error = |message| context.send(message).unwrap_err().to_string();
            for name in ["first", "second"] {
                context.send(message(name).named(name)).unwrap();
                assert_eq!(
                    context.send(message("again").named(name)),
                    Err(SendError::SameName(name.to_owned()))
                );
            }
            assert_eq!(
                error(Message::to("ou")),
                r#"the destination "ou" is not declared; the outbox has ["out", "other"]"#
            );
            assert!(error(message("a").payload(vec![0; 16 << 20])).contains("16 MiB"));
            assert!(error(message("a").header("Message-Id", "1")).contains("message-id"));
            assert!(error(message("a").header("a\r\nb", "1")).contains("control character"));
            assert!(error(message("a").attribute("subject", "1")).contains("cloud_event"));
            assert!(error(message("a").after(Duration::MAX)).contains("ten years"));
        }
        saved.lock().unwrap().push(context.clone());
        std::future::ready(if context.payload() == b"fails" { Err(Failure::retry("no")) } else { Ok(()) })
    };
    let idempotent = Idempotent::new(store(&clock), handler, outbox_settings(&clock)).unwrap();
    for id in ["sends", "silent"] {
        assert!(matches!(process(&idempotent, id).await, Disposition::Settle(_)));
    }
    let _ = process(&idempotent, "fails").await;
    let late: Vec<_> = contexts.lock().unwrap().iter().map(|context| context.send(message("late"))).collect();
    assert_eq!(late, vec![Err(SendError::Closed); 3]);
    assert_eq!(waiting_texts(idempotent.store()).await, ["first", "second"]);

    let handler_without_outbox = |context: Context| {
        assert_eq!(context.send(message("a")), Err(SendError::NoOutbox));
        std::future::ready(Ok::<_, Failure>(()))
    };
    let idempotent = Idempotent::new(
        store(&clock),
        handler_without_outbox,
        settings(&clock, &MemoryDeadLetters::default()),
    )
    .unwrap();
    assert!(matches!(process(&idempotent, "a").await, Disposition::Settle(_)));
}

#[test]
fn store_without_a_queue_is_named_in_the_error() {
    let clock = ManualClock::new();
    let error = Idempotent::new(common::store(&clock), forward, outbox_settings(&clock)).err().unwrap();
    assert_eq!(error.to_string(), "outbox needs a store with a queue, and this one (memory) has none");
    let relay = einmal::relay::Relay::builder(common::store(&clock))
        .destination("out", ScriptedDestination::new(&clock));
    assert!(relay.build().unwrap_err().to_string().contains("(memory) has none"));
}

#[tokio::test]
async fn sent_message_continues_the_trace_and_debug_output_hides_its_content() {
    const PARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    let clock = ManualClock::new();
    let handler = |context: Context| async move {
        let secret = message("secret").header("secret", "secret").address("secret");
        assert!(!format!("{secret:?}").contains("secret"));
        context.send(secret)?;
        context.send(message("own").header("traceparent", "own")).map(drop)
    };
    let hooked = Outbox::new(["out"]).trace(|| [("traceparent".to_owned(), "hook".to_owned())]);
    for (settings, parent) in
        [(outbox_settings(&clock), PARENT), (outbox_settings(&clock).outbox(hooked), "hook")]
    {
        let idempotent = Idempotent::new(store(&clock), handler, settings).unwrap();
        let capture =
            delivery(0, "a").with_headers(vec![header("message-id", "a"), header("traceparent", PARENT)]);
        let _ = idempotent.process(&capture, &CancellationToken::new()).await;
        let sent = waiting(idempotent.store()).await;
        assert_eq!(sent.iter().map(Outgoing::traceparent).collect::<Vec<_>>(), [Some(parent), Some("own")]);
        assert!(
            !format!(
                "{sent:?} {:?} {:?}",
                list(idempotent.store(), ListKind::Waiting).await,
                idempotent.store().inner()
            )
            .contains("secret")
        );
    }
}

#[tokio::test]
async fn full_outbox_starts_no_handler_but_stores_the_messages_of_running_handlers() {
    let bound = Bound { messages: 3, bytes: 1 << 20 };
    for outbox in [Outbox::new(["other"]).destination("out", bound), Outbox::new(["out"]).total(bound)] {
        let clock = ManualClock::new();
        let store = store(&clock);
        let sends_five =
            |context: Context| async move { (0..5).try_for_each(|_| context.send(message("a")).map(drop)) };
        let mut running = start(
            store.clone(),
            sends_five,
            outbox_settings(&clock).outbox(outbox),
            config(Lanes::Partition),
        );
        assert_eq!(drive(&clock, running.source.push(delivery(0, "a")).wait()).await, Settlement::Settled);
        assert_eq!(
            drive(&clock, running.source.push(delivery(1, "a")).wait()).await,
            Settlement::Settled,
            "a duplicate is settled even if the outbox is full"
        );
        let next = running.source.push(delivery(2, "b"));
        run_for(&clock, 60 * SECOND).await;
        assert_eq!((waiting(&store).await.len(), store.get(&key("b")).await.unwrap()), (5, None));
        let health = running.worker.health().read();
        assert!(!health.ready && health.reasons.concat().contains("the outbox is full"), "{health:?}");

        let destination = ScriptedDestination::new(&clock);
        let _relay = RunningRelay::for_destination(&store, &clock, &destination);
        run_until(&clock, async || next.fate() == Settlement::Settled && destination.confirmed_count() == 10)
            .await;
    }
}

#[tokio::test]
async fn observe_and_off_modes_store_sent_messages_before_settling() {
    for mode in [Mode::Observe, Mode::Off] {
        let clock = ManualClock::new();
        let store = store(&clock);
        let idempotent = Idempotent::new(store.clone(), forward, outbox_settings(&clock).mode(mode)).unwrap();
        store.faults().at(Method::SettleMany, 1, Fault::ErrorBefore);
        assert!(!matches!(process(&idempotent, "a").await, Disposition::Settle(_)), "{mode}");
        assert!(waiting(&store).await.is_empty());
        for _ in 0..2 {
            assert!(matches!(process(&idempotent, "a").await, Disposition::Settle(_)));
        }
        let sent = waiting(&store).await;
        assert!(sent.len() == 2 && sent[0].id() == sent[1].id(), "{mode}: {sent:?}");
    }
}

#[tokio::test]
async fn run_sending_stores_messages_with_the_outcome() {
    let clock = ManualClock::new();
    let store = store(&clock);
    let outbox = Outbox::new(["other"]).destination("out", Bound { messages: 1, bytes: 1 << 20 });
    let idempotent =
        Idempotent::without_handler(store.clone(), outbox_settings(&clock).outbox(outbox)).unwrap();
    let run = async |id: &str, result: Result<u8, ()>| {
        let work = async |sender: Sender| {
            result
                .inspect(|_| drop(sender.send(message(id))))
                .inspect_err(|()| drop(sender.send(message("no"))))
        };
        idempotent.run_sending(&key(id), None, work).await
    };
    assert!(matches!(run("a", Err(())).await, Err(RunError::Work(()))));
    assert_eq!(run("a", Ok(1)).await.unwrap(), Answer::Ran(1));
    assert_eq!(run("a", Ok(2)).await.unwrap(), Answer::Replayed(1));
    assert!(
        matches!(run("b", Ok(1)).await, Err(RunError::Store(error)) if error.kind() == StoreErrorKind::Full)
    );
    assert_eq!(idempotent.sender_of(key("c")).await.unwrap_err().kind(), StoreErrorKind::Full);
    assert_eq!(waiting_texts(&store).await, ["a"]);
}

/// A handler that increments one shared row, so that concurrent transactions conflict, and sends the new count. It
/// rejects the payload "bad" after it has written and sent.
struct CountingHandler;

fn count(context: &Context, tx: &mut FjallTx) -> Result<Reply, Failure> {
    let before = tx.get("counts", b"all")?.map_or(0, |count| count[0]);
    tx.put("counts", b"all", [before + 1])?;
    context.send(message(&format!("count-{}", before + 1)))?;
    if context.payload() == b"bad" { Err(Failure::reject("no")) } else { Ok(Reply::none()) }
}

#[async_trait]
impl TxHandler<FjallStore> for CountingHandler {
    async fn handle(&self, context: Context, tx: &mut FjallTx) -> Result<Reply, Failure> {
        let result = count(&context, tx);
        tokio::task::yield_now().await;
        result
    }
}

#[async_trait]
impl BatchTxHandler<FjallStore> for CountingHandler {
    async fn handle(&self, batch: Vec<Context>, tx: &mut FjallTx) -> Result<Answers, Failure> {
        Ok(batch.iter().map(|context| count(context, tx)).collect())
    }
}

#[tokio::test]
async fn transaction_commits_effect_outcome_and_messages_atomically() {
    for kind in ["single", "shared", "batch"] {
        let folder = tempfile::tempdir().unwrap();
        let store = FjallStore::open(FjallConfig::new(folder.path()).unwrap()).await.unwrap();
        let policy = common::policy().shared_tx(if kind == "shared" { 8 } else { 1 }).build().unwrap();
        let settings =
            outbox_settings(&ManualClock::new()).clock(Arc::new(einmal::SystemClock)).policy(policy);
        let worker = match kind {
            "batch" => Worker::new(
                &Idempotent::batch_in_tx(store.clone(), CountingHandler, settings).unwrap(),
                config(Lanes::None),
            ),
            _ => Worker::new(
                &Idempotent::in_tx(store.clone(), CountingHandler, settings).unwrap(),
                config(Lanes::None),
            ),
        };
        let mut running = common::run(worker.unwrap());
        for number in 0..21 {
            running
                .source
                .push(delivery(number, &if number == 9 { "bad".to_owned() } else { number.to_string() }));
        }
        with_timeout(running.source.wait_all()).await;
        let all: Vec<_> = (1..=20).map(|count| format!("count-{count}")).collect();
        assert_eq!(waiting_texts(&store).await, all, "{kind}");
    }
}

#[tokio::test]
async fn batch_handler_sends_only_for_successful_messages() {
    let clock = ManualClock::new();
    let store = store(&clock);
    let handler = |batch: Vec<Context>| async move {
        let mut results = Vec::new();
        for context in batch {
            let is_bad = context.payload() == b"bad";
            forward.handle(context).await?;
            results.push(if is_bad { Err(Failure::reject("no")) } else { Ok(Reply::none()) });
        }
        Ok(results)
    };
    let idempotent = Idempotent::batch(store.clone(), handler, outbox_settings(&clock)).unwrap();
    let mut running = common::run(Worker::new(&idempotent, config(Lanes::Partition)).unwrap());
    for (offset, id) in (0..).zip(["a", "bad", "b"]) {
        running.source.push(delivery(offset, id));
    }
    drive(&clock, running.source.wait_all()).await;
    assert_eq!(waiting_texts(&store).await, ["a-1", "b-1"]);
}

#[tokio::test]
async fn messages_attached_to_a_plain_transaction_survive_export_and_import() {
    let (folder, long) = (tempfile::tempdir().unwrap(), "b".repeat(50_000));
    let config = FjallConfig::new(folder.path().join("old")).unwrap();
    let store = FjallStore::open(config.clone()).await.unwrap();
    let idempotent =
        Idempotent::without_handler(store.clone(), outbox_settings(&ManualClock::new())).unwrap();
    for (id, commits) in [("a", true), ("dropped", false), (&long[..9], true)] {
        let (sender, mut tx) = (
            idempotent.sender_of(key(id)).await.unwrap(),
            store.begin(&idempotent.unclaimed()).await.unwrap(),
        );
        sender.send(message(if id.len() == 9 { &long } else { id })).unwrap();
        store.attach(&mut tx, sender.close().into()).await.unwrap();
        assert!(!commits || store.commit_alone(tx).await.unwrap());
    }
    store.close().await.unwrap();

    assert_eq!(FjallStore::verify(&config).unwrap().findings, [""; 0]);
    let (mut export, new_config) = (Vec::new(), SledConfig::new(folder.path().join("new")).unwrap());
    assert_eq!(FjallStore::export(&config, &mut export).unwrap().missing, [""; 0]);
    SledStore::import(&new_config, export.as_slice(), Incomplete::Refuse).unwrap();
    let new = SledStore::open(new_config).await.unwrap();
    assert_eq!(waiting(&new).await.iter().map(text).collect::<Vec<_>>(), ["a", &long]);
}
