//! Tests for the inbox mode that writes each record once, with every client and every style of handler.

use std::time::Duration;

use einmal::claim::{Claim, ClaimRequest, Counters, Phase, SettleRequest, Stage, Transition};
use einmal::store::single_write::{Begin, Finish, Finished, Lookup, NewKey};
use einmal::{DedupStore, InboxMode, StoreError, TransactionalStore};
use einmal_services::wait::until_async;
use einmal_test_support::logs::Logs;

use crate::common::drivers::{Driver, POOL_SIZE, test_every_driver};
use crate::common::ledger::{Ledger, Sql, Style};
use crate::common::{WAIT_TIMEOUT, request};
use crate::queue::entry;

test_every_driver!(
    new_messages_are_stored_without_a_claim,
    each_message_is_booked_once_despite_faults,
    commit_waits_for_the_disk_and_keeps_a_stronger_level,
    frozen_process_loses_its_lock_before_its_first_statement,
    read_only_connection_is_replaced,
    retention_restarts_at_the_commit_of_a_long_transaction,
    handler_starts_with_its_own_timeouts_running,
    commit_fails_if_the_transaction_has_ended_or_the_server_is_read_only,
);

/// Opens a store, and logs the state and the commit level of each inserted record in the table `inserts`.
async fn open<D: Driver>() -> Option<(Ledger, D::Store)> {
    let ledger = Ledger::create().await?;
    let log = "CREATE TABLE @.inserts (state int2, level text, number serial);
        CREATE FUNCTION @.log_insert() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            INSERT INTO @.inserts VALUES (NEW.state, current_setting('synchronous_commit'));
            RETURN NULL;
        END $$;
        CREATE CONSTRAINT TRIGGER log AFTER INSERT ON @.records INITIALLY DEFERRED
            FOR EACH ROW EXECUTE FUNCTION @.log_insert()";
    ledger.schema.run(log).await;
    let store = D::wrap(ledger.schema.store().await, ledger.schema.address()).await;
    Some((ledger, store))
}

/// Empties the log. Returns the commit level of each inserted outcome, and `claim` for each inserted claim.
async fn take_inserts(ledger: &Ledger) -> String {
    let sql = "WITH taken AS (DELETE FROM @.inserts RETURNING *)
        SELECT coalesce(string_agg(CASE state WHEN 4 THEN level ELSE 'claim' END, ' ' ORDER BY number), '') FROM taken";
    ledger.schema.select_text(sql).await
}

/// Begins a transaction under a provisional claim.
pub(crate) async fn begin<S: TransactionalStore>(store: &S, id: &str) -> (Claim, S::Tx) {
    try_begin(store, request(id)).await.unwrap()
}

/// Returns the provisional claim that a worker makes after its lookup.
pub(crate) async fn look_up<S: TransactionalStore>(store: &S, request: ClaimRequest) -> Claim {
    let store = store.single_write().unwrap();
    let (requests, scope) = (std::slice::from_ref(&request), request.key.scope());
    let lookup = Lookup { requests, scope, worker: request.token, sequence: 1, markers: &[] };
    let response = store.look_up(lookup).await.unwrap();
    Claim {
        key: request.key,
        token: request.token,
        fence: response.fence,
        generation: response.fence,
        stage: Stage::Run,
        counters: Counters::default(),
        interrupted: false,
        alone: false,
        first_at: response.now,
        rules: request.rules,
    }
}

async fn try_begin<S: TransactionalStore>(store: &S, request: ClaimRequest) -> Option<(Claim, S::Tx)> {
    let claim = look_up(store, request).await;
    let keys = &[NewKey { claim: &claim, fingerprint: None }];
    let begin = Begin { keys, time_limit: Duration::MAX };
    let tx = store.single_write().unwrap().begin_with_outcomes(begin).await.ok()??;
    Some((claim, tx))
}

/// Returns whether the transaction was committed.
pub(crate) async fn commit<S: TransactionalStore>(
    store: &S,
    claim: Claim,
    tx: S::Tx,
) -> Result<bool, StoreError> {
    let completed = &[SettleRequest { claim, verb: Transition::Complete { result: None }, group: None }];
    let finish = Finish { completed, unused: &[], next: None };
    let finished = store.single_write().unwrap().commit_outcomes(tx, finish).await?;
    Ok(matches!(finished, Finished::Committed(_)))
}

/// Gives `records` free pages. Concurrent inserts wait for the one that extends the table, and on a busy machine that
/// can exceed the 10 ms after which a single write falls back to a claim.
async fn preallocate_pages(ledger: &Ledger) {
    let fill = "BEGIN;
        INSERT INTO @.records SELECT 0, 0, 0, 0, 0, 0, NULL, 0, 0, 0, 0, 0, 0, NULL, int4send(n) FROM generate_series(1, 500) n;
        ROLLBACK";
    for sql in ["ALTER TABLE @.records SET (vacuum_truncate = false)", fill, "VACUUM @.records"] {
        ledger.schema.run(sql).await;
    }
}

async fn new_messages_are_stored_without_a_claim<D: Driver>() {
    let Some((ledger, store)) = open::<D>().await else { return };
    preallocate_pages(&ledger).await;
    let mode = InboxMode::SingleWrite;
    for case @ (style, lanes) in Style::with_lanes() {
        ledger.clear().await;
        ledger.run(&store, case, ledger.with_manual_clock(style.settings(mode)), "a b sends").await;
        ledger.run(&store, case, style.settings(mode), "sends a b a").await;
        assert_eq!(take_inserts(&ledger).await, "on on on", "{case:?}");
        assert_eq!(ledger.booked(lanes).await, "a b sends", "{case:?}");
        assert_eq!(store.stats().await.unwrap().keys, 3, "{case:?}");
        for id in ["a", "b", "sends"] {
            let record = store.get(&request(id).key).await.unwrap().unwrap();
            let Phase::Completed(outcome) = record.phase else { panic!("{record:?}") };
            assert_eq!(outcome.result.bytes().unwrap(), id);
            assert_eq!((outcome.attempt, ledger.runs(id)), (1, 1));
        }
    }
    assert_eq!(store.queue().unwrap().look().await.unwrap()[0].waiting, 6);
}

async fn each_message_is_booked_once_despite_faults<D: Driver>() {
    let Some((ledger, store)) = open::<D>().await else { return };
    ledger.assert_each_message_is_booked_once(store, InboxMode::SingleWrite).await;
}

async fn commit_waits_for_the_disk_and_keeps_a_stronger_level<D: Driver>() {
    let Some((ledger, store)) = open::<D>().await else { return };
    for (set, attached, expected) in [
        ("off", 0, "on"),
        ("remote_apply", 0, "remote_apply"),
        ("off", 1, "on"),
        ("remote_apply", 2, "remote_apply"),
    ] {
        let id = format!("{set} {attached}");
        let (claim, mut tx) = begin(&store, &id).await;
        tx.run(format!("SET LOCAL synchronous_commit = {set}")).await.unwrap();
        store.attach(&mut tx, vec![entry(1, "e"); attached].into()).await.unwrap();
        assert!(commit(&store, claim, tx).await.unwrap());
        assert_eq!(take_inserts(&ledger).await, expected, "{id}");
    }
}

async fn frozen_process_loses_its_lock_before_its_first_statement<D: Driver>() {
    let Some((ledger, store)) = open::<D>().await else { return };
    let mut short = request("a");
    short.rules.lease = Duration::from_secs(2);
    let (claim, mut tx) = try_begin(&store, short).await.unwrap();
    // Under ordinary claims, the first savepoint pauses the idle timeout.
    store.savepoint(&mut tx, 0).await.unwrap();
    // This round trip lets the client send the statements that it has queued.
    store.stats().await.unwrap();
    // Joining the thread freezes this runtime until the lock is free.
    let schema = ledger.schema.clone();
    let wait = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(schema.run("SET lock_timeout = '120s'; LOCK @.records IN SHARE MODE"));
    });
    wait.join().unwrap();
    commit(&store, claim, tx).await.unwrap_err();
}

async fn read_only_connection_is_replaced<D: Driver>() {
    let Some((_ledger, store)) = open::<D>().await else { return };
    let (held, mut open) = (crate::common::claim(&store, "held").await, Vec::new());
    for _ in 0..POOL_SIZE {
        open.push(store.begin(&held).await.unwrap());
    }
    for mut tx in open {
        tx.run("SET default_transaction_read_only = on".to_owned()).await.unwrap();
        tx.run("COMMIT".to_owned()).await.unwrap();
    }
    until_async("a writable connection", WAIT_TIMEOUT, async || {
        try_begin(&store, request("a")).await.is_some()
    })
    .await;
}

async fn retention_restarts_at_the_commit_of_a_long_transaction<D: Driver>() {
    let Some((ledger, store)) = open::<D>().await else { return };
    let mut short = request("a");
    short.rules.retention = Duration::from_secs(30);
    let (claim, mut tx) = try_begin(&store, short).await.unwrap();
    tx.run("SELECT pg_sleep(0.31)".to_owned()).await.unwrap();
    ledger.schema.advance(claim.rules.retention).await;
    assert!(commit(&store, claim, tx).await.unwrap());
    assert!(store.get(&request("a").key).await.unwrap().is_some());
    assert_eq!(store.stats().await.unwrap().keys, 1);
}

async fn handler_starts_with_its_own_timeouts_running<D: Driver>() {
    let Some((ledger, store)) = open::<D>().await else { return };
    let (claim, mut tx) = begin(&store, "a").await;
    let sql = "INSERT INTO @.ledger VALUES (concat_ws(' ', current_setting('statement_timeout'),
        current_setting('idle_in_transaction_session_timeout'), current_setting('lock_timeout')))";
    tx.run(ledger.schema.sql(sql)).await.unwrap();
    assert!(commit(&store, claim, tx).await.unwrap());
    assert_eq!(ledger.commits().await, ["30s 30s 27s"]);
}

async fn commit_fails_if_the_transaction_has_ended_or_the_server_is_read_only<D: Driver>() {
    let Some((ledger, store)) = open::<D>().await else { return };
    for sql in ["SELECT 1 / 0", "ROLLBACK", "SET LOCAL default_transaction_read_only = on"] {
        let (claim, mut tx) = begin(&store, sql).await;
        let _ = tx.run(sql.to_owned()).await;
        let error = commit(&store, claim, tx).await.unwrap_err();
        assert_eq!(error.is_retryable(), sql.contains("read_only"), "{sql}: {error}");
        assert_eq!(
            (take_inserts(&ledger).await.as_str(), store.stats().await.unwrap().keys),
            ("", 0),
            "{sql}"
        );
    }
}

#[cfg(feature = "sqlx-0_8")]
#[tokio::test]
async fn pool_role_without_the_privileges_claims_first_and_logs_the_missing_grants() {
    use einmal_postgres::{Inbox, Isolation, PostgresStore};
    use tracing::instrument::WithSubscriber;

    let Some(database) = crate::common::database::Database::create().await else { return };
    let ledger = Ledger::in_schema(crate::common::Schema::at(database.address.clone()).await).await;
    let (schema, role) = (&ledger.schema, &database.name);
    let released_grants = format!(
        "CREATE ROLE {role}; GRANT USAGE ON SCHEMA @ TO {role}; GRANT SELECT, UPDATE ON @.records TO {role};
        GRANT ALL ON @.ahead, @.ledger, @.ledger_number_seq TO {role}"
    );
    schema.run(&released_grants).await;
    let options: sqlx::postgres::PgConnectOptions = database.address.parse().unwrap();
    let pool = sqlx::PgPool::connect_lazy_with(options.options([("role", role)]));
    for is_granted in [false, true] {
        let logs = Logs::default();
        for isolation in [Isolation::ReadCommitted, Isolation::Serializable] {
            let logger = logs.subscriber(tracing::Level::INFO);
            let store = PostgresStore::connect(schema.config().isolation(isolation).build().unwrap()).await;
            let inbox = Inbox::new(store.unwrap(), pool.clone()).with_subscriber(logger).await;
            if !is_granted && isolation == Isolation::Serializable {
                assert!(inbox.unwrap_err().to_string().contains("needs INSERT"));
                continue;
            }
            let inbox = inbox.unwrap();
            assert_eq!(inbox.single_write().is_some(), is_granted);
            for case @ (style, lanes) in Style::with_lanes() {
                ledger.clear().await;
                let settings = crate::common::ledger::settings(if style == Style::Shared { 32 } else { 1 });
                ledger.run(&inbox, case, settings.inbox_mode(InboxMode::SingleWrite), "a b a ignores").await;
                assert_eq!(ledger.booked(lanes).await, "a b");
                assert_eq!(schema.select_text("SELECT max(failures)::text FROM @.records").await, "0");
            }
        }
        // The logged statements are all that is needed.
        let log = logs.text();
        let grants = log.lines().find_map(|line| Some(&line[line.find("GRANT")?..]));
        assert_eq!(grants.is_none(), is_granted, "{log}");
        schema.run_as_is(&grants.unwrap_or_default().replace("<role>", role)).await;
    }
    pool.close().await;
}
