//! Tests that a store of 0.1.2 keeps its capacity. `tests/released/capacity/make.sh` writes the stores.

#[path = "../../../tests/released/capacity/workload.rs"]
mod workload;

use std::process::Command;

use einmal::jobs::{Job, Jobs};
use einmal::store::embedded::{EmbeddedStore, Engine};
use einmal::store::queue::QueueStore;
use einmal::{Context, DedupStore, Failure};
use einmal_services::wait::until_async;
use tempfile::TempDir;
use tokio_util::sync::CancellationToken;

use self::workload::{CASES, Work, key, offer, open};
use crate::gateway::{LIMIT, TIMEOUT, on_both_engines};

/// Opens a store that 0.1.2 filled to 12 of its 16 MiB, and that `release` was the last to open.
async fn unpack<E: Engine>(release: &str) -> (TempDir, EmbeddedStore<E>) {
    let directory = TempDir::new().unwrap();
    let archive =
        format!("{}/../tests/released/capacity/{}-{release}.tar.gz", env!("CARGO_MANIFEST_DIR"), E::NAME);
    assert!(
        Command::new("tar").args(["-xzf", &archive, "-C"]).arg(directory.path()).status().unwrap().success()
    );
    let store = open(&directory.path().join("store")).await;
    (directory, store)
}

async fn assert_takes_what_0_1_2_took<E: Engine>(release: &str) {
    let mut shortfalls = Vec::new();
    for (work, _) in CASES {
        let (directory, store) = unpack::<E>(release).await;
        let recorded = std::fs::read_to_string(directory.path().join("taken.txt")).unwrap();
        let expected = recorded.lines().find_map(|line| line.strip_prefix(&format!("{work:?} ")));
        let expected = expected.unwrap().parse().unwrap();
        let taken = offer(&store, "further", work, expected).await;
        if taken < expected {
            shortfalls.push(format!("{work:?}: {taken} of {expected}"));
        }
        store.close().await.unwrap();
    }
    assert!(shortfalls.is_empty(), "{shortfalls:?}");
}

async fn store_of_0_1_2_takes_as_much_as_it_did<E: Engine>() {
    assert_takes_what_0_1_2_took::<E>("0.1.2").await;
}

async fn store_that_0_1_3_found_full_gets_its_capacity_back<E: Engine>() {
    assert_takes_what_0_1_2_took::<E>("0.1.3").await;
    let (_directory, store) = unpack::<E>("0.1.3").await;
    assert!(store.stats().await.unwrap().bytes_left > Some(0));
    assert_eq!(store.local_state().unwrap().health().read().reasons.concat(), "");
}

async fn full_store_of_0_1_2_takes_an_id_for_each_one_that_is_removed<E: Engine>() {
    let (_directory, store) = unpack::<E>("0.1.2").await;
    let mut round = 0;
    while offer(&store, &format!("fill{round}"), Work::Ids(2048), 500).await > 0 {
        round += 1;
        assert!(round < 100, "the store does not become full");
    }
    assert!(store.stats().await.unwrap().bytes_used < Some(2 * LIMIT));
    for number in 0..20 {
        let _ = store.forget(&key("0", number)).await.unwrap();
    }
    assert_eq!(offer(&store, "further", Work::Ids(2048), 20).await, 20);

    // That must not let the store grow without a limit.
    for number in 0..200 {
        let _ = store.forget(&key("1", number)).await.unwrap();
    }
    assert!(offer(&store, "large", Work::Jobs(256 << 10), 200).await < 100);
}

async fn jobs_that_were_sent_far_beyond_max_bytes_run<E: Engine>() {
    async fn run(_: Context) -> Result<(), Failure> {
        Ok(())
    }
    let (_directory, store) = unpack::<E>("0.1.2").await;
    let jobs = Jobs::builder(store.clone(), "reports").build().unwrap();
    let mut sent = 0;
    while store.stats().await.unwrap().bytes_used < Some(2 * LIMIT) {
        let job = jobs.entry(Job::new(format!("job-{sent}").as_str(), vec![7_u8; 128 << 10])).unwrap();
        store.push(vec![job]).await.unwrap();
        sent += 1;
    }
    let (worker, stop) = (jobs.worker().handle(run).unwrap(), CancellationToken::new());
    let drains = async {
        let is_empty = async || store.look().await.unwrap().iter().all(|queue| queue.waiting == 0);
        until_async("an empty queue", TIMEOUT, is_empty).await;
        stop.cancel();
    };
    assert_eq!(tokio::join!(worker.run(stop.clone()), drains).0.unwrap().ran_ok, sent);
}

async fn restarts_do_not_let_a_full_store_grow<E: Engine>() {
    let (directory, mut store) = unpack::<E>("0.1.2").await;
    let mut taken = Vec::new();
    for round in 0..3 {
        for number in 0..100 {
            let _ = store.forget(&key(&round.to_string(), number)).await.unwrap();
        }
        taken.push(offer(&store, &format!("large{round}"), Work::Jobs(256 << 10), 100).await);
        store.close().await.unwrap();
        drop(store);
        store = open(&directory.path().join("store")).await;
    }
    assert!(taken[1] + taken[2] < taken[0], "{taken:?}");
}

on_both_engines! {
    restarts_do_not_let_a_full_store_grow,
    jobs_that_were_sent_far_beyond_max_bytes_run,
    store_of_0_1_2_takes_as_much_as_it_did,
    store_that_0_1_3_found_full_gets_its_capacity_back,
    full_store_of_0_1_2_takes_an_id_for_each_one_that_is_removed,
}
