//! Tests the limit on the `force` and `forget` requests that let a transactional step write again.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal::operator::{Actor, Decision, Operator};
use einmal_test_support::step_database::MemoryDatabase;

use super::*;

/// The retention in these tests.
const DAY: Duration = Duration::from_secs(24 * 3600);

#[tokio::test]
async fn dropped_rerun_request_is_reported_until_its_retention_ends() {
    let ([test, _], database) = (fixtures(), MemoryDatabase::default());
    let once = Idempotent::without_handler(test.store.clone(), test.settings()).unwrap();
    let deliver = async |id: &'static str| {
        let database = &database;
        let book = async |steps: Steps| {
            let step = steps.transaction(database, "book", |tx| {
                tx.writes.push(id.to_owned());
                Box::pin(async { Ok::<_, Failure>(String::new()) })
            });
            step.await
        };
        assert!(once.run_with_steps(&key(id), None, book).await.is_ok());
    };
    let warnings = Arc::<Mutex<Vec<String>>>::default();
    let reported = Arc::clone(&warnings);
    let report = move |warning: &str| reported.lock().unwrap().push(warning.to_owned());
    let operator = einmal::__private::with_warnings(Operator::new(test.store.clone()), report);
    let force = async |id: &str| {
        operator.decide(&key(id), Decision::Force(2 * DAY), &Actor::new("ada", "")).await.unwrap();
        std::mem::take(&mut *warnings.lock().unwrap())
    };

    for (id, pause) in [("expired", DAY), ("needed", DAY / 2)] {
        deliver(id).await;
        assert!(force(id).await.is_empty());
        test.clock.advance(pause);
    }
    // The last of these drops the request for "expired", whose step writes again without it.
    for number in 0..9999 {
        operator.prepare_step_reset(&key(&number.to_string()), Decision::Forget).await.unwrap();
    }
    assert!(warnings.lock().unwrap().is_empty());
    deliver("expired").await;
    assert_eq!(database.count("expired"), 2);

    let warning = force("one more").await.concat();
    assert!(warning.contains("dropped one that was made 12h ago"), "{warning}");
    deliver("needed").await;
    assert_eq!(database.count("needed"), 1);
    // This is the warning's advice. The retention of an ID without a record is unknown, so it is reported too.
    assert_eq!(force("needed").await.len(), 1);
    deliver("needed").await;
    assert_eq!(database.count("needed"), 2);
}
