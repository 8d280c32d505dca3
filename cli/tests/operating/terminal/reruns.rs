//! Tests the warning of `force` and `forget` when the store can't remember all their requests.

use std::time::Duration;

use einmal::store::queue::{Entry, EntryId, History, QueueName};
use einmal::{Clock, DedupStore, SystemClock};
use futures_util::future::try_join_all;

use super::{TestWorker, assert_contains};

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
