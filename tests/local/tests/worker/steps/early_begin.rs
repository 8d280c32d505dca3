//! Tests that a transactional step begins its transaction during its calls to the store, if the store allows that.

use std::time::Duration;

use einmal::Capabilities;
use einmal::store::LocalState;
use einmal::store::queue::QueueStore;
use einmal::store::steps::StepStore;
use einmal_test_support::hooks::{Hooked, Hooks};
use einmal_test_support::step_database::MemoryDatabase;
use einmal_testkit::Fault;

use super::*;

/// The calls that read the steps and write the start.
const CALLS: [Method; 2] = [Method::Get, Method::SettleMany];

#[derive(Clone, Debug)]
struct Server {
    store: outbox::Store,
    has_own_connections: bool,
}

impl Hooks for Server {
    fn wrapped(&self) -> &dyn DedupStore {
        &self.store
    }

    fn capabilities(&self) -> Capabilities {
        let mut capabilities = self.store.capabilities();
        capabilities.__private_has_own_connections = self.has_own_connections;
        capabilities
    }

    fn local_state(&self) -> Option<&LocalState> {
        self.store.local_state()
    }

    fn queue(&self) -> Option<&dyn QueueStore> {
        self.store.queue()
    }

    fn steps(&self) -> Option<&dyn StepStore> {
        self.store.steps()
    }
}

struct Shop {
    test: Fixture,
    database: MemoryDatabase,
    server: Server,
}

impl Shop {
    fn new(has_own_connections: bool) -> Self {
        let [test, _] = fixtures();
        let server = Server { store: test.store.clone(), has_own_connections };
        Self { test, database: MemoryDatabase::default(), server }
    }

    /// Runs the step, whose result is the number of transactions that were begun before its function ran.
    async fn book(&self, steps: Steps) -> usize {
        let step = steps.transaction(&self.database, "book", |tx| {
            tx.writes.push("a".into());
            self.test.journal.append("book");
            let begins = self.database.state().begins;
            Box::pin(async move { Ok::<_, Failure>(begins) })
        });
        step.await.unwrap()
    }

    async fn attempt<F: Future<Output = Result<(), Failure>>>(&self, work: impl FnOnce(Steps) -> F) -> bool {
        let once = Idempotent::without_handler(Hooked(self.server.clone()), self.test.settings()).unwrap();
        once.run_with_steps(&key("a"), None, work).await.is_ok()
    }

    /// Runs the step, whose first call of `method` gets no response until `meanwhile` has ended. Returns its result.
    async fn book_with_pending(&self, method: Method, meanwhile: impl Future<Output = ()>) -> usize {
        let faults = self.test.store.faults();
        let result = std::cell::Cell::new(0);
        let work = async |steps: Steps| {
            faults.at(method, 1, Fault::ReplyLost);
            result.set(self.book(steps).await);
            Ok(())
        };
        let respond = async {
            faults.wait_hanging(1).await;
            run_until_idle().await;
            meanwhile.await;
            faults.release();
        };
        let (has_succeeded, ()) = tokio::join!(Box::pin(self.attempt(work)), respond);
        assert!(has_succeeded, "{method:?}");
        assert_eq!((self.database.count("a"), self.database.open_transactions()), (1, 0), "{method:?}");
        result.get()
    }

    /// Returns the number of open transactions, and how often the step's function has run.
    fn progress(&self) -> (usize, usize) {
        (self.database.open_transactions(), self.test.journal.count("book"))
    }
}

#[tokio::test]
async fn transaction_begins_during_the_read_and_the_start_but_its_function_waits() {
    for method in CALLS {
        let shop = Shop::new(true);
        let check = async { assert_eq!(shop.progress(), (1, 0), "{method:?}") };
        assert_eq!(shop.book_with_pending(method, check).await, 1, "{method:?}");
    }
}

#[tokio::test]
async fn store_that_may_share_connections_is_called_before_the_transaction_begins() {
    for method in CALLS {
        let shop = Shop::new(false);
        let check = async { assert_eq!(shop.progress(), (0, 0), "{method:?}") };
        assert_eq!(shop.book_with_pending(method, check).await, 1, "{method:?}");
    }
}

#[tokio::test]
async fn transaction_is_rolled_back_while_the_store_is_slow() {
    for method in CALLS {
        let shop = Shop::new(true);
        let check = async {
            shop.test.clock.advance(Duration::from_millis(100));
            run_until_idle().await;
            assert_eq!(shop.progress(), (0, 0), "{method:?}");
        };
        assert_eq!(shop.book_with_pending(method, check).await, 2, "{method:?}");
    }
}

#[tokio::test]
async fn first_claim_skips_a_step_that_has_outlived_its_record() {
    let shop = Shop::new(true);
    let fails_later = async |steps: Steps| {
        shop.book(steps).await;
        Err(Failure::retry("a later failure"))
    };
    assert!(!shop.attempt(fails_later).await);
    run_until_idle().await;
    let _ = shop.test.store.forget(&key("a")).await.unwrap();
    // Only the store knows of the step now.
    shop.database.state().rows.clear();
    let check = async { assert_eq!(shop.progress(), (1, 1)) };
    assert_eq!(shop.book_with_pending(Method::Get, check).await, 1);
    assert_eq!(shop.progress(), (0, 1));
}
