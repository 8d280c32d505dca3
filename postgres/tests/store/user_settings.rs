//! Tests that the store never silently weakens the user's own PostgreSQL settings.

use std::time::Duration;

use einmal::claim::{SettleRequest, Transition};
use einmal::store::queue::{AcceptRequest, History, NoteRequest, QueueStore};
use einmal::{DedupStore, DedupStoreExt, TransactionalStore};
use einmal_postgres::{PostgresStore, migrate};
use einmal_test_support::logs::Logs;
use tracing::instrument::WithSubscriber;

use crate::common::database::Database;
use crate::common::drivers::{Driver, test_every_driver};
use crate::common::ledger::Sql;
use crate::common::{claim, request};
use crate::queue::{HOLDER, drain, entry, name, take};

test_every_driver!(handler_transaction_keeps_remote_apply, stricter_user_timeouts_are_preserved);

/// Migrates, and records the level that each write to Einmal's tables is committed with.
async fn record_commit_levels(database: &Database) {
    migrate(&database.config().build().unwrap()).await.unwrap();
    database
        .run(
            "CREATE TABLE public.levels (level text, statement text);
             CREATE FUNCTION public.record_level() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
                 INSERT INTO public.levels VALUES (current_setting('synchronous_commit'), current_query());
                 RETURN NULL;
             END $$;
             DO $$ DECLARE name text; BEGIN
                 FOR name IN SELECT tablename FROM pg_tables WHERE schemaname = 'einmal' LOOP
                     EXECUTE format('CREATE CONSTRAINT TRIGGER level AFTER INSERT OR UPDATE OR DELETE ON einmal.%I
                         INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION public.record_level()', name);
                 END LOOP;
             END $$",
        )
        .await;
}

async fn assert_all_commits_used(database: &Database, level: &str) {
    let client = database.client().await;
    let rows = client.query("DELETE FROM public.levels RETURNING level, statement", &[]).await.unwrap();
    assert!(!rows.is_empty());
    for row in rows {
        assert_eq!(row.get::<_, &str>(0), level, "{:?}", row.get::<_, Option<&str>>(1));
    }
}

async fn write_in_every_way(database: &Database, store: &PostgresStore, round: &str) {
    let id = |name: &str| format!("{round} {name}");
    let held = claim(store, &id("single")).await;
    store.renew(&held).await.unwrap();
    let steps = store.steps().unwrap();
    steps.write_step(&held, crate::steps::step("charge")).await.unwrap().unwrap();
    steps.remove_step(&held.key, "charge", held.fence).await.unwrap();
    store.complete(&held, None).await.unwrap();
    store.force(&held.key, Duration::from_secs(60)).await.unwrap();
    DedupStoreExt::release(store, &claim(store, &id("single")).await, Duration::ZERO).await.unwrap();
    store.forget(&held.key).await.unwrap();
    assert!(store.claim_many(vec![request(&id("a")), request(&id("b"))]).await.iter().all(Result::is_ok));
    for count in [1, 2] {
        let entries = || vec![entry(1, "e"); count];
        let claim = claim(store, &id(&format!("sends {count}"))).await;
        let complete = SettleRequest { claim, verb: Transition::Complete { result: None }, group: None };
        store.settle_with(vec![(complete, entries().into())]).await.remove(0).unwrap();
        store.push(entries()).await.unwrap();
    }
    let mut client = database.client().await;
    let own = client.transaction().await.unwrap();
    store.push_in(&own, vec![entry(1, "e")]).await.unwrap();
    own.commit().await.unwrap();
    let job = entry(2, "job");
    let accept = AcceptRequest {
        key: request(&id("job")).key,
        fingerprint: None,
        failed_in: None,
        entry: job.clone(),
    };
    store.accept(vec![accept]).await.unwrap();
    store.note(job.id, NoteRequest::Cancel).await.unwrap().unwrap();
    store
        .push(vec![einmal::store::queue::Entry { delay: Duration::from_micros(1), ..entry(3, "e") }])
        .await
        .unwrap();
    take(store).await;
    drain(store).await;
    store.bury(entry(1, "dead"), "reason".to_owned(), History::default()).await.unwrap();
    let number: i64 = client.query_one("SELECT number FROM einmal.queue_dead", &[]).await.unwrap().get(0);
    assert_eq!(store.resend(&name(), vec![number.cast_unsigned()]).await.unwrap(), 1);
    QueueStore::release(store, HOLDER, &name(), None).await.unwrap();
    let held = claim(store, &id("inbox")).await;
    store.commit(store.begin(&held).await.unwrap(), &held, None).await.unwrap();
}

#[tokio::test]
async fn store_commits_with_remote_apply_if_set_and_otherwise_with_on() {
    let Some(database) = Database::create().await else { return };
    record_commit_levels(&database).await;
    for (set, expected) in [("remote_apply", "remote_apply"), ("off", "on")] {
        database.run(&format!("ALTER DATABASE @ SET synchronous_commit = {set}")).await;
        for pooler in [false, true] {
            let store =
                PostgresStore::connect(database.config().pooler(pooler).build().unwrap()).await.unwrap();
            write_in_every_way(&database, &store, &format!("{set} {pooler}")).await;
            assert_all_commits_used(&database, expected).await;
        }
    }
}

async fn handler_transaction_keeps_remote_apply<D: Driver>() {
    let Some(database) = Database::create().await else { return };
    record_commit_levels(&database).await;
    let store = D::open(&database.address).await;
    for (set, expected) in [("remote_apply", "remote_apply"), ("off", "on")] {
        // The commit statement depends on the number of outcomes and of sent messages.
        for (outcomes, sent) in [(1, 0), (1, 1), (2, 2)] {
            let mut requests = Vec::new();
            for outcome in 0..outcomes {
                let claim = claim(&store, &format!("{set} {sent} {outcome}")).await;
                requests.push(SettleRequest {
                    claim,
                    verb: Transition::Complete { result: None },
                    group: None,
                });
            }
            database.run("DELETE FROM public.levels").await;
            let mut tx = store.begin(&requests[0].claim).await.unwrap();
            tx.run(format!("SET LOCAL synchronous_commit = {set}")).await.unwrap();
            store.attach(&mut tx, vec![entry(1, "e"); sent].into()).await.unwrap();
            assert!(store.commit_many(tx, requests).await.unwrap());
            assert_all_commits_used(&database, expected).await;
        }
    }
}

async fn stricter_user_timeouts_are_preserved<D: Driver>() {
    let Some(database) = Database::create().await else { return };
    database.run("CREATE TABLE public.seen (limits text)").await;
    // The lease is 30 s. A lock wait must end before the statement does, or it would count as an attempt.
    for (statement, idle, expected) in [("20s", "25s", "20s 25s 18s"), ("1h", "1d", "30s 30s 27s")] {
        database.run(&format!("ALTER DATABASE @ SET statement_timeout = '{statement}'")).await;
        database.run(&format!("ALTER DATABASE @ SET idle_in_transaction_session_timeout = '{idle}'")).await;
        let store = D::open(&database.address).await;
        let mut tx = store.begin(&claim(&store, statement).await).await.unwrap();
        let sql = "INSERT INTO public.seen VALUES (concat_ws(' ', current_setting('statement_timeout'),
            current_setting('idle_in_transaction_session_timeout'), current_setting('lock_timeout')))";
        tx.run(sql.to_owned()).await.unwrap();
        store.commit_alone(tx).await.unwrap();
        let seen = database.client().await.query_one("DELETE FROM public.seen RETURNING limits", &[]).await;
        assert_eq!(seen.unwrap().get::<_, &str>(0), expected);
    }
}

#[tokio::test]
async fn stronger_default_isolation_is_reported_at_start() {
    let Some(database) = Database::create().await else { return };
    migrate(&database.config().build().unwrap()).await.unwrap();
    let in_address =
        format!("{}?options=-c%20default_transaction_isolation%3Dserializable", database.address);
    for (default, address, expected) in [
        ("read committed", &database.address, None),
        ("read committed", &in_address, Some("serializable")),
        ("repeatable read", &database.address, Some("repeatable read")),
        ("serializable", &database.address, Some("serializable")),
    ] {
        database.run(&format!("ALTER DATABASE @ SET default_transaction_isolation = '{default}'")).await;
        let logs = Logs::default();
        let logger = logs.subscriber(tracing::Level::WARN);
        let config = einmal_postgres::PostgresConfig::new(address).unwrap();
        let store = PostgresStore::connect(config).with_subscriber(logger).await.unwrap();
        let log = logs.text();
        assert!(
            expected.map_or(log.is_empty(), |level| log.contains(level) && log.contains("FOR UPDATE")),
            "{log}"
        );
        // The store's own statements need READ COMMITTED.
        drain(&store).await;
        QueueStore::release(&store, HOLDER, &name(), None).await.unwrap();
    }
}

#[tokio::test]
async fn large_job_is_compressed_with_lz4_unless_the_user_has_chosen_a_method() {
    let Some(schema) = crate::common::Schema::create().await else { return };
    let chosen = format!("{}?options=-c%20default_toast_compression%3Dpglz", schema.address());
    for (config, method) in [(schema.config(), "lz4"), (schema.config_at(&chosen), "pglz")] {
        let store = PostgresStore::connect(config.build().unwrap()).await.unwrap();
        let jobs = einmal::jobs::Jobs::builder(store, method).build().unwrap();
        jobs.enqueue(einmal::jobs::Job::new("large", "a".repeat(100_000))).await.unwrap();
        let sql =
            format!("SELECT pg_column_compression(body) FROM @.queue_ready WHERE queue LIKE '%{method}'");
        assert_eq!(schema.select_text(&sql).await, method);
    }
}
