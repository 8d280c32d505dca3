//! What operators see of a consumer that has stopped at a hazard, while its process keeps running.

use std::sync::Arc;
use std::time::Duration;

use einmal::__private::{Deployment, stopped_consumers};
use einmal::operator::Operator;
use einmal::store::queue::{ListKind, QueueName};
use einmal::{Clock, DedupStore, MemoryConfig, MemoryStore};
use einmal_app::{Consumer, Service, handler};
use einmal_testkit::{FaultyStore, Method, manual_source};
use tokio::time::{Instant, sleep};

use crate::common::Running;
use crate::own_loop::PausedClock;
use crate::readiness::Broker;

const MINUTE: Duration = Duration::from_secs(60);
const REASON: &str = "the store has lost writes: reset the offsets";

type Store = FaultyStore<MemoryStore>;

/// Starts a service with one consumer, which stops after a minute if it `finds_hazard`.
fn start(store: &Store, clock: &Arc<dyn Clock>, finds_hazard: bool) -> Running {
    let consumer = Consumer::from_adapter(Broker, move |worker, shutdown| async move {
        let deployment = Deployment::new(&worker);
        tokio::spawn(async move {
            sleep(MINUTE).await;
            if finds_hazard {
                deployment.stop(REASON.to_owned(), true);
            }
        });
        let (_broker, source) = manual_source();
        worker.run(source, shutdown).await
    });
    let service = Service::builder(store.clone()).clock(Arc::clone(clock));
    Running::start(service.consume(consumer.id_at("/id"), handler(|| async {})))
}

async fn rows(store: &Store, table: &str) -> usize {
    let table = QueueName::new(table).unwrap();
    store.queue().unwrap().list(&table, ListKind::Dead, None, 100).await.unwrap().entries.len()
}

#[tokio::test(start_paused = true)]
async fn stopped_consumer_is_reported_until_its_scope_runs_again() {
    let clock: Arc<dyn Clock> = Arc::new(PausedClock(Instant::now()));
    let store = FaultyStore::new(MemoryStore::new(MemoryConfig::default(), Arc::clone(&clock)));
    let operator = Operator::new(store.clone()).with_clock(Arc::clone(&clock));
    let running = start(&store, &clock, true);
    sleep(2 * MINUTE).await;
    for _ in 0..2 {
        let writes = store.faults().calls(Method::SettleMany);
        sleep(10 * MINUTE).await;
        assert_eq!(store.faults().calls(Method::SettleMany), writes, "nobody is watching");

        let status = operator.worker_status().await.unwrap();
        let [stopped] = stopped_consumers(&status) else { panic!("{status:?}") };
        assert_eq!((stopped.scope.as_str(), &*stopped.reason), ("ledger", REASON));
        assert_eq!(status.reports, []);
        // Workers of 0.3.0 take every row of the first table for a running worker.
        assert_eq!((rows(&store, "einmal:reports").await, rows(&store, "einmal:endpoints").await), (0, 1));
        sleep(MINUTE).await;
        assert_eq!(rows(&store, "einmal:endpoints").await, 0);
    }

    let signalled_at = Instant::now();
    assert!(format!("{:#}", running.stop().await.unwrap_err()).contains(REASON));
    assert_eq!(signalled_at.elapsed(), Duration::ZERO);

    let _restarted = start(&store, &clock, false);
    let status = operator.worker_status().await.unwrap();
    assert_eq!((status.reports.len(), stopped_consumers(&status)), (1, &[][..]));
}
