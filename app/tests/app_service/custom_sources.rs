//! Adapters and sources that are defined outside `einmal-app`.

use std::time::Duration;

use einmal_app::worker::{Adapter, Chosen, Worker};
use einmal_app::{
    Attempt, Consumer, Delivery, Failure, InvalidSetting, MemoryConfig, MemoryStore, Message, Plain,
    Position, Sender, Service, Settings, handler,
};
use einmal_testkit::{ManualClock, ManualSource, Settlement, manual_source};

use crate::common::{Collect, Running, forward, get, listener};

fn delivery(payload: &'static str) -> Delivery {
    Delivery::new(Position::in_queue("payments"), Some(payload.into()))
}

struct Broker(ManualSource);

impl Adapter for Broker {
    type Letters = String;
    type Worker = (Worker, ManualSource);
    type Error = InvalidSetting;

    fn scope(&self) -> &str {
        "outside"
    }

    #[expect(clippy::disallowed_methods, reason = "users name their own issues")]
    fn join(
        self,
        chosen: Chosen<String>,
        worker: impl FnOnce(Settings) -> Result<Worker, InvalidSetting>,
    ) -> Result<Self::Worker, InvalidSetting> {
        assert_eq!(chosen.letters.unwrap(), "dlq");
        let worker = worker(chosen.settings)?;
        worker.health().degrade("slow", "the broker is slow");
        Ok((worker, self.0))
    }
}

#[tokio::test]
async fn outside_adapter_has_the_outbox_the_probes_and_the_shutdown() {
    let ((mut broker, source), (ops, address), sent) = (manual_source(), listener(), Collect::default());
    let consumer = Consumer::from_adapter(Broker(source), |(worker, source), shutdown| async move {
        worker.run(source, shutdown).await
    });
    let consumer = consumer.dead_letters_to("dlq".to_owned()).id_at("/id");
    let service = Service::builder(MemoryStore::default()).consume(consumer, Plain(forward));
    let running = Running::start(service.destination("out", sent.clone()).serve_ops(ops));
    for _ in 0..2 {
        assert_eq!(broker.push(delivery(r#"{"id": "a"}"#)).wait().await, Settlement::Settled);
    }
    assert!(get(address, "/ready").await.1.contains("the broker is slow"));
    running.stop().await.unwrap();
    assert_eq!(sent.messages().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn manual_source_runs_on_the_simulated_clock() {
    async fn flaky(Attempt(attempt): Attempt, out: Sender) -> Result<(), Failure> {
        out.send(Message::to("out").after(Duration::from_secs(120)))?;
        if attempt < 5 { Err(Failure::retry("not yet")) } else { Ok(()) }
    }
    let ((mut broker, source), sent, clock) = (manual_source(), Collect::default(), ManualClock::new());
    let service = Service::builder(MemoryStore::new(MemoryConfig::default(), clock.shared()))
        .consume(Consumer::from_source(source, "ledger").id_at("/id"), handler(flaky))
        .destination("out", sent.clone());
    let running = Running::start(service.clock(clock.shared()));
    for payload in [r#"{"id": "a"}"#, r#"{"id": "a"}"#, "no ID"] {
        broker.push(delivery(payload));
    }
    for _ in 0..300 {
        clock.advance(Duration::from_secs(1));
        // Tokio's time is paused, so this ends when all tasks are idle.
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert_eq!((broker.settled().len(), sent.messages().len()), (3, 1));
    running.stop().await.unwrap();
}
