//! Tests the commands for a job that waits for a consumer which its queue follows.

use std::sync::Arc;
use std::time::Duration;

use einmal::__private::{Followed, Following};
use einmal::jobs::{Job, Jobs};
use einmal::{Context, Failure};
use tokio_util::sync::CancellationToken;

use super::retries::open_store;
use super::{TestWorker, assert_contains};
use crate::harness::{Deployment, StoreKind, until};

/// Starts a queue of events, one of which fails, and the timers that follow it.
fn deploy(deployment: &Deployment, stop: &CancellationToken) -> TestWorker {
    let mut test = TestWorker::empty();
    test.address.clone_from(&deployment.address);
    let effects = Arc::clone(&test.effects);
    let handler = move |context: Context| {
        let id = context.key().id().as_str();
        if id == "a-paid" {
            return std::future::ready(Err(Failure::retry_after(Duration::from_secs(3600))));
        }
        effects.lock().unwrap().push(id.to_owned());
        std::future::ready(Ok(()))
    };
    test.runtime.block_on(async {
        let store = open_store(deployment).await;
        let mut workers = Vec::new();
        for (queue, ids) in
            [("events", &["a-paid", "a-refunded", "b-paid"][..]), ("timers", &["a-timer", "b-timer"])]
        {
            let jobs = Jobs::builder(Arc::clone(&store), queue).build().unwrap();
            for id in ids {
                jobs.enqueue(Job::new(*id, "").ordering_key(&id[..1])).await.unwrap();
            }
            workers.push(jobs.worker().handle(handler.clone()).unwrap());
        }
        let payments = ("payments".to_owned(), Followed::from_accepted(&workers[0]).unwrap());
        Following::new(&workers[1]).follow(vec![payments]).unwrap();
        for worker in workers {
            let stop = stop.clone();
            tokio::spawn(async move { worker.run(stop).await.unwrap() });
        }
    });
    test
}

#[test]
fn held_job_is_shown_with_its_consumer_and_runs_on_request() {
    let stop = CancellationToken::new();
    let kinds = [StoreKind::Sled, StoreKind::Postgres, StoreKind::Redis];
    let deployments: Vec<_> = kinds.into_iter().filter_map(Deployment::new).collect();
    let tests: Vec<_> = deployments.iter().map(|deployment| deploy(deployment, &stop)).collect();
    for test in &tests {
        until("the timer of the other key", || test.effects() == ["b-paid", "b-timer"]);
        let report = r#"due jobs of jobs:timers have waited for the consumer "payments" since"#;
        until("the report", || test.expect_exit(0, "queue").contains(report));
        assert_contains(&test.expect_exit(0, "queue run-now jobs:timers --all --yes"), &[report]);
        assert_eq!(test.effects().len(), 2);
        assert_contains(
            &test.expect_exit(0, "queue run-now jobs:timers a-timer --yes"),
            &["without waiting"],
        );
        until("the released timer", || test.effects().len() == 3);
    }
    stop.cancel();
}
