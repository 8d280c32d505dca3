//! A loop with durable retries in a single-write inbox, which reads a message's key concurrently with its claim.

use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use einmal::StoreError;
use einmal_app::{Consumer, Context, Failure, Processor, Service, State, handler};
use einmal_testkit::{Faults, Method};
use tokio::time::{Duration, sleep, timeout};

use super::durable_retries::{durable, in_log, in_queue, message};
use super::{Behaviour, POLL_INTERVAL, Rig, SECOND};
use crate::common::Running;
use crate::database::{Database, Direct, Network, Tx};

async fn book(context: Context, State(rig): State<Rig>, _: &mut Tx) -> Result<(), Failure> {
    rig.handle(context).await
}

fn database(rig: &Rig) -> Arc<Database> {
    Database::new(rig.clock.clone(), rig.store.inner().clone())
}

/// Starts a replica whose queue is the store of `rig`.
fn start(rig: &Rig, database: &Arc<Database>, network: Arc<dyn Network>) -> (Running, Processor) {
    let mut store = database.connect(network);
    store.queue = Some(rig.store.clone());
    let (payments, ledger) = Consumer::from_loop("ledger");
    let service = Service::builder(store).clock(rig.clock.clone());
    let service = service.consume(durable(payments.id_at("/id")), handler(book).with_state(rig.clone()));
    (Running::start(service), ledger)
}

/// Delays each lookup, and records whether the queue was read meanwhile.
#[derive(Debug)]
struct SlowLookups {
    queue: Faults,
    overlaps: Mutex<Vec<bool>>,
}

#[async_trait]
impl Network for SlowLookups {
    async fn request(&self, call: &str) -> Result<(), StoreError> {
        if call.starts_with("look_up ") {
            let before = self.queue.calls(Method::Get);
            sleep(Duration::from_millis(2)).await;
            self.overlaps.lock().unwrap().push(self.queue.calls(Method::Get) > before);
        }
        Ok(())
    }

    async fn response(&self, _: &str) -> Result<(), StoreError> {
        Ok(())
    }

    fn rollback_time(&self) -> Duration {
        Duration::ZERO
    }
}

#[tokio::test(start_paused = true)]
async fn key_is_read_during_the_only_lookup_of_its_message() {
    let rig = Rig::new(Behaviour::Succeed);
    let network = Arc::new(SlowLookups { queue: rig.store.faults(), overlaps: Mutex::default() });
    let (_running, ledger) = start(&rig, &database(&rig), network.clone());
    for offset in 0..10 {
        ledger.process(message(in_log(offset), "k", &offset.to_string())).await.unwrap();
    }
    assert_eq!(rig.runs().len(), 10);
    assert_eq!(*network.overlaps.lock().unwrap(), [true; 10]);
}

#[tokio::test(start_paused = true)]
async fn claim_is_given_up_if_another_replica_has_blocked_its_key() {
    // A message with an offset gets a provisional claim, and one without gets an ordinary claim.
    for at in [in_log, in_queue] {
        let rig = Rig::new(Behaviour::FailBad);
        let database = database(&rig);
        let [(_first, ledger), (_second, replica)] =
            [(); 2].map(|()| start(&rig, &database, Arc::new(Direct)));
        for (processor, offset, id) in [(&ledger, 0, "early"), (&replica, 1, "bad"), (&ledger, 2, "follower")]
        {
            timeout(POLL_INTERVAL, processor.process(message(at(offset), "k", id))).await.unwrap().unwrap();
        }
        let runs = rig.runs();
        assert!(runs[0] == "early" && runs[1..].iter().all(|id| id == "bad"), "{runs:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn claimed_message_does_not_run_while_its_key_cannot_be_read() {
    let rig = Rig::new(Behaviour::Succeed);
    let (_running, ledger) = start(&rig, &database(&rig), Arc::new(Direct));
    ledger.process(message(in_log(0), "k", "first")).await.unwrap();
    rig.store.faults().down(true);
    let mut call = Box::pin(ledger.process(message(in_log(1), "k", "second")));
    timeout(10 * SECOND, &mut call).await.unwrap_err();
    assert_eq!(rig.runs(), ["first"]);
    rig.store.faults().down(false);
    timeout(POLL_INTERVAL, call).await.unwrap().unwrap();
    assert_eq!(rig.runs(), ["first", "second"]);
}
