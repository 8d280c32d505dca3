//! Tests that `force` and `forget` let a transactional step write again, or warn that it will not.

use std::sync::Arc;
use std::time::Duration;

use einmal::store::queue::{Entry, EntryId, History, QueueName};
use einmal::{Clock, Context, DedupStore, Failure, SledConfig, SledStore, SystemClock};
use einmal_postgres::PostgresConfig;
use einmal_test_support::step_database::MemoryDatabase;
use futures_util::future::try_join_all;

use super::{TestWorker, assert_contains};
use crate::harness::{Deployment, StoreKind};

#[test]
fn every_form_of_force_and_forget_warns_when_it_drops_a_request() {
    let mut worker = TestWorker::empty();
    worker.fix();
    worker.start();
    ["a", "b", "c", "d", "e"].into_iter().for_each(|id| worker.deliver(id));
    // Requests in the format of release 0.1.4 leave room for one more.
    let (store, at) = (worker.sled.clone().unwrap(), SystemClock.wall());
    let requests = (0..9999_u128).map(|number| {
        let entry = Entry {
            queue: QueueName::new("einmal:reruns").unwrap(),
            id: EntryId::from_bytes(number.to_be_bytes()),
            order: 0,
            delay: Duration::ZERO,
            body: serde_json::json!({ "key": format!("{number:032x}"), "at": at }).to_string().into(),
        };
        store.queue().unwrap().bury(entry, "row".to_owned(), History::default())
    });
    worker.runtime.block_on(try_join_all(requests)).unwrap();
    drop(store);

    let printed = worker.expect_exit(0, "force orders a --yes");
    assert!(!printed.contains("Warning"), "{printed}");
    let warning = ["Warning: The store remembers only 10,000", "skip its writes"];
    assert_contains(&worker.expect_exit(0, "force orders b --yes"), &warning);
    assert_contains(&worker.expect_exit(0, "forget orders c --yes --json"), &warning);
    worker.stop();
    for (action, id) in [("force", "d"), ("forget", "e")] {
        assert_contains(
            &worker.expect_exit(0, &format!("{action} {} orders {id}", worker.address)),
            &warning,
        );
    }
}

#[test]
fn transactional_step_writes_again_after_an_expired_id_is_forced_or_forgotten() {
    let (mut worker, database) = (TestWorker::empty(), Arc::<MemoryDatabase>::default());
    let store = worker.runtime.block_on(SledStore::open(SledConfig::new(&worker.address).unwrap())).unwrap();
    let shared = Arc::clone(&database);
    worker.start_with(store, move |context: Context| {
        let (database, id) = (Arc::clone(&shared), context.key().id().as_str().to_owned());
        async move {
            let steps = context.steps();
            let step = steps.transaction(&*database, "book", |tx| {
                tx.writes.push(id);
                Box::pin(async { Ok::<_, Failure>(()) })
            });
            step.await
        }
    });
    let ids = ["force", "forget", "untouched"];
    ids.into_iter().for_each(|id| worker.deliver(id));
    assert_contains(&worker.expect_exit(0, "expire orders --older-than 0s --yes"), &["Expired 3 of 3"]);
    let printed = ["force", "forget"].map(|id| worker.expect_exit(1, &format!("{id} orders {id} --yes")));
    ids.into_iter().for_each(|id| worker.deliver(id));
    assert_eq!(ids.map(|id| database.count(id)), [2, 2, 1]);
    assert_contains(
        &printed.concat(),
        &["no record", "The request was stored", "transactional step writes again"],
    );
    assert_eq!(worker.json(0, "audit --limit 1")[0]["action"], "forget");
}

#[test]
fn force_warns_when_the_store_refuses_its_request() {
    let Some(deployment) = Deployment::new(StoreKind::Postgres) else { return };
    let mut worker = TestWorker::empty();
    worker.runtime.block_on(async {
        einmal_postgres::migrate(&PostgresConfig::new(&deployment.address).unwrap()).await.unwrap();
        let pool = sqlx::PgPool::connect(&deployment.address).await.unwrap();
        let role = "CREATE ROLE clerk LOGIN; GRANT USAGE ON SCHEMA einmal TO clerk;
            GRANT ALL ON ALL TABLES IN SCHEMA einmal TO clerk; GRANT ALL ON ALL SEQUENCES IN SCHEMA einmal TO clerk;
            REVOKE INSERT ON einmal.queue_dead FROM clerk";
        sqlx::raw_sql(role).execute(&pool).await.unwrap();
    });
    worker.address = deployment.address.replace("einmal@", "clerk@");
    let printed = worker.expect_exit(1, "force orders expired --yes");
    assert_contains(
        &printed,
        &["Warning: If this message has a transactional step", "GRANT", "No request was stored"],
    );
}
