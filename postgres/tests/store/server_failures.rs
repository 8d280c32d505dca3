//! Tests against a server that crashes and restarts, or freezes and resumes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use einmal::claim::{Claim, ClaimAnswer, SettleAnswer, Standing};
use einmal::{DedupKey, DedupStore, DedupStoreExt, StoreError, TransactionalStore, TxAnswer};
use einmal_postgres::{PostgresConfig, PostgresStore, migrate};
use futures_util::future::join_all;
use rustix::process::{Pid, Signal, kill_process};
use tokio::task::JoinHandle;
use tokio_postgres::{NoTls, connect};

use crate::common::{dedicated, request};

/// Makes the server confirm commits before they are on disk, unless a session overrides that.
const SETTINGS: [&str; 2] = ["synchronous_commit=off", "wal_writer_delay=10s"];

const TASKS: usize = 4;
const KEYS_PER_TASK: usize = 1000;

fn acquired(response: Result<ClaimAnswer, StoreError>) -> Claim {
    match response.unwrap() {
        ClaimAnswer::Acquired(claim) => claim,
        other => panic!("{other:?}"),
    }
}

/// A confirmed outcome must be on disk, even if the server defaults to asynchronous commit. The same store continues
/// after the restart.
#[tokio::test(flavor = "multi_thread")]
async fn server_crash_loses_no_confirmed_outcome() {
    let test = "server_crash_loses_no_confirmed_outcome";
    let Some((_dir, server)) = dedicated::cluster(test) else { return };
    server.start(&SETTINGS).unwrap();
    let config = PostgresConfig::new(server.address()).unwrap();
    migrate(&config).await.unwrap();
    let store = PostgresStore::connect(config).await.unwrap();
    for round in 0..3 {
        // Claim all keys first, because each claim would also flush the outcomes before it to disk.
        let requests = (0..TASKS * KEYS_PER_TASK).map(|n| request(&format!("{round} {n}"))).collect();
        let held: Vec<Claim> = store.claim_many(requests).await.into_iter().map(acquired).collect();
        let confirmed = Arc::new(AtomicU64::new(0));
        let work = held.chunks(KEYS_PER_TASK).map(|held| {
            let (store, held, confirmed) = (store.clone(), held.to_vec(), Arc::clone(&confirmed));
            tokio::spawn(async move {
                let mut done = Vec::new();
                for held in held {
                    match store.complete(&held, None).await {
                        Ok(response) => assert_eq!(response, SettleAnswer::Applied(Standing::Completed)),
                        Err(error) => {
                            assert!(error.is_retryable(), "{error}");
                            break;
                        }
                    }
                    done.push(held.key);
                    confirmed.fetch_add(1, Ordering::Relaxed);
                }
                done
            })
        });
        let work: Vec<_> = work.collect();
        while confirmed.load(Ordering::Relaxed) < 100 {
            assert!(!work.iter().any(JoinHandle::is_finished), "a completion failed before the kill");
            tokio::task::yield_now().await;
        }
        server.kill().unwrap();
        let done: Vec<DedupKey> = join_all(work).await.into_iter().flat_map(Result::unwrap).collect();
        server.start(&SETTINGS).unwrap();
        assert!(done.len() < TASKS * KEYS_PER_TASK, "all completions finished before the kill");
        for key in done {
            let record = loop {
                match store.get(&key).await {
                    Ok(record) => break record,
                    Err(error) => assert!(error.is_retryable(), "{error}"),
                }
            };
            assert_eq!(record.map(|record| record.phase_name()), Some("completed"), "{key}");
        }
    }
}

/// An undercount would let the store exceed its key limit. A crash may overcount by a few keys.
#[tokio::test(flavor = "multi_thread")]
async fn server_crash_leaves_no_key_uncounted() {
    let Some((_dir, server)) = dedicated::cluster("server_crash_leaves_no_key_uncounted") else { return };
    server.start(&SETTINGS).unwrap();
    migrate(&PostgresConfig::new(server.address()).unwrap()).await.unwrap();
    let mut before = 0;
    for (round, durable) in [true, false].into_iter().enumerate() {
        let config = PostgresConfig::builder(server.address()).durable_claims(durable).build().unwrap();
        let store = PostgresStore::connect(config).await.unwrap();
        let claimed = Arc::new(AtomicU64::new(0));
        let work = (0..TASKS).map(|task| {
            let (store, claimed) = (store.clone(), Arc::clone(&claimed));
            tokio::spawn(async move {
                let mut own = 0;
                while store.claim(request(&format!("{round} {task} {own}"))).await.is_ok() {
                    own += 1;
                    claimed.fetch_add(1, Ordering::Relaxed);
                }
            })
        });
        let work: Vec<_> = work.collect();
        while claimed.load(Ordering::Relaxed) < 200 {
            assert!(!work.iter().any(JoinHandle::is_finished), "a claim failed before the crash");
            tokio::task::yield_now().await;
        }
        server.kill().unwrap();
        join_all(work).await.into_iter().for_each(Result::unwrap);
        let claimed = claimed.load(Ordering::Relaxed);
        server.start(&SETTINGS).unwrap();
        let (client, connection) = connect(&server.address(), NoTls).await.unwrap();
        tokio::spawn(connection);
        let sql = "SELECT count(*) FROM einmal.records";
        let present = u64::try_from(client.query_one(sql, &[]).await.unwrap().get::<_, i64>(0)).unwrap();
        let store = PostgresStore::connect(PostgresConfig::new(server.address()).unwrap()).await.unwrap();
        let counted = store.stats().await.unwrap().keys;
        // After a crash, a sequence skips up to 32 values, and each task may have had an unconfirmed claim.
        let max = present.max(before + claimed) + 32 + TASKS as u64;
        assert!((present..=max).contains(&counted), "{present} present, {claimed} made, {counted} counted");
        before = present;
        client.execute("SELECT einmal.recount(false)", &[]).await.unwrap();
        assert_eq!(store.stats().await.unwrap().keys, present);
    }
}

/// With `durable_claims` off, a crash loses recent claims. Their holders can then neither complete them nor commit
/// inbox writes. Outcomes always survive.
#[tokio::test(flavor = "multi_thread")]
async fn server_crash_loses_claims_only_without_durable_claims() {
    let test = "server_crash_loses_claims_only_without_durable_claims";
    let Some((_dir, server)) = dedicated::cluster(test) else { return };
    server.start(&SETTINGS).unwrap();
    for durable in [true, false] {
        let config = PostgresConfig::builder(server.address()).durable_claims(durable).build().unwrap();
        migrate(&config).await.unwrap();
        let store = PostgresStore::connect(config).await.unwrap();
        let (client, connection) = connect(&server.address(), NoTls).await.unwrap();
        tokio::spawn(connection);
        client.batch_execute("CREATE TABLE IF NOT EXISTS public.effects (id text)").await.unwrap();
        let id = |name: &str| {
            let mut request = request(&format!("{name} {durable}"));
            // The lease must outlast the restart.
            request.rules.lease = Duration::from_secs(3600);
            request
        };
        let done = acquired(store.claim(id("done")).await);
        store.complete(&done, None).await.unwrap();
        // Stop the WAL writer, because it could otherwise flush the claims before the crash.
        let writer =
            client.query_one("SELECT pid FROM pg_stat_activity WHERE backend_type = 'walwriter'", &[]);
        let writer: i32 = writer.await.unwrap().get(0);
        let signal = |signal| kill_process(Pid::from_raw(writer).unwrap(), signal).unwrap();
        let sleeps = "SELECT FROM pg_stat_activity WHERE wait_event = 'WalWriterMain'";
        loop {
            signal(Signal::STOP);
            // It must be stopped while it sleeps, because at other times it may hold a lock.
            if client.query_opt(sleeps, &[]).await.unwrap().is_some() {
                break;
            }
            signal(Signal::CONT);
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        // Cover both a single claim and a batch.
        let single = acquired(store.claim(id("single")).await);
        let both = store.claim_many(vec![id("one"), id("two")]).await.into_iter().map(acquired);
        let held: Vec<Claim> = std::iter::once(single).chain(both).collect();
        // Queue the signal that the other server processes get, so that the WAL writer exits as soon as it resumes.
        signal(Signal::QUIT);
        signal(Signal::CONT);
        server.kill().unwrap();
        server.start(&SETTINGS).unwrap();
        let claim_again = |key: &str| {
            let (store, request) = (store.clone(), id(key));
            async move {
                loop {
                    match store.claim(request.clone()).await {
                        Ok(response) => return response,
                        Err(error) => assert!(error.is_retryable(), "{error}"),
                    }
                }
            }
        };
        assert!(matches!(claim_again("done").await, ClaimAnswer::Completed(_)), "an outcome was lost");
        for (held, name) in held.iter().zip(["single", "one", "two"]) {
            let response = claim_again(name).await;
            let is_held = matches!(response, ClaimAnswer::InProgress { .. });
            assert_eq!(is_held, durable, "{name}: {response:?}");
            let applied = SettleAnswer::Applied(Standing::Completed);
            let tx = store.begin(held).await.unwrap();
            tx.execute("INSERT INTO public.effects VALUES ($1)", &[&name]).await.unwrap();
            let committed = store.commit(tx, held, None).await.unwrap();
            assert_eq!(committed == TxAnswer::Settled(applied.clone()), durable, "{name}: {committed:?}");
            assert_eq!(store.complete(held, None).await.unwrap() == applied, durable, "{name}");
        }
        let (client, connection) = connect(&server.address(), NoTls).await.unwrap();
        tokio::spawn(connection);
        let effects = client.query("SELECT id FROM public.effects", &[]).await.unwrap().len();
        assert_eq!(effects, held.len(), "only the durable claims may have effects");
    }
}

/// Calls must fail within their timeout and never return a made-up response. The store then recovers by itself.
#[tokio::test(flavor = "multi_thread")]
async fn frozen_server_causes_retryable_errors_until_it_resumes() {
    let test = "frozen_server_causes_retryable_errors_until_it_resumes";
    let Some((_dir, server)) = dedicated::cluster(test) else { return };
    server.start(&[]).unwrap();
    let config = PostgresConfig::new(server.address()).unwrap();
    migrate(&config).await.unwrap();
    let held = acquired(PostgresStore::connect(config).await.unwrap().claim(request("m")).await);
    let config =
        PostgresConfig::builder(server.address()).timeout(Duration::from_millis(300)).build().unwrap();
    let store = loop {
        match PostgresStore::connect(config.clone()).await {
            Ok(store) => break store,
            // Connecting can exceed the short timeout on a busy machine.
            Err(error) => assert!(error.is_retryable(), "{error}"),
        }
    };
    server.signal("STOP").unwrap();
    let (completed, claimed) = tokio::join!(store.complete(&held, None), store.claim(request("new")));
    assert!(completed.unwrap_err().is_retryable() && claimed.unwrap_err().is_retryable());
    server.signal("CONT").unwrap();
    let response = loop {
        match store.complete(&held, None).await {
            Ok(response) => break response,
            Err(error) => assert!(error.is_retryable(), "{error}"),
        }
    };
    assert_eq!(response, SettleAnswer::Applied(Standing::Completed));
}
