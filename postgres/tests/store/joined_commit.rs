//! Tests of the transactions that send their last check and their commit as one request, as they do with sqlx.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use einmal::claim::{Claim, SettleAnswer, SettleRequest, Transition};
use einmal::jobs::{Job, Jobs};
use einmal::store::queue::{Entry, EntryLocation, ListKind, QueueName, QueueStore, Take};
use einmal::store::single_write::{Begin, Finish, Finished, NewKey, SingleWriteStore};
use einmal::{DedupStore, StoreError, TransactionalStore, TxAnswer};
use einmal_postgres::__private::find_hanging_commit;
use einmal_postgres::{Inbox, TxPool};

use crate::common::ledger::{Ledger, Sql};
use crate::common::pooler::Pooler;
use crate::common::proxy::{cut_after, holding, recording};
use crate::common::{WAIT_TIMEOUT, claim, connect, request, until_row};
use crate::inbox_modes::{begin, commit};
use crate::jobs::run_until_empty;
use crate::queue::{HOLDER, entry};

const JOINED: &str = "; COMMIT AND CHAIN";

trait Pool: TxPool<Tx: Sql> + Clone {
    /// Opens a pool of one connection, so that each use sees what the previous one has left behind.
    async fn open(address: &str) -> Self;

    /// Waits for the connection, and returns whether it is outside a transaction.
    async fn is_clean(&self) -> bool;
}

macro_rules! with_sqlx {
    ($module:ident, $feature:literal, $sqlx:ident) => {
        #[cfg(feature = $feature)]
        mod $module {
            impl super::Pool for $sqlx::PgPool {
                async fn open(address: &str) -> Self {
                    $sqlx::postgres::PgPoolOptions::new().max_connections(1).connect(address).await.unwrap()
                }

                async fn is_clean(&self) -> bool {
                    let sql = "SELECT WHERE now() = statement_timestamp()";
                    $sqlx::Executor::execute(self, sql).await.unwrap().rows_affected() == 1
                }
            }

            with_sqlx!(
                $sqlx:
                commit_does_not_wait_for_the_end_of_the_chained_transaction,
                chained_transaction_ends_while_the_runtime_is_blocked,
                failed_check_differs_from_a_failed_commit,
                stale_owner_commits_nothing,
                lost_claim_stops_the_commit_in_its_own_request,
                failed_commit_of_an_ordinary_claim_is_no_refusal,
                result_is_sent_as_a_parameter,
                entry_is_removed_only_with_its_outcome,
                job_is_removed_in_the_statement_of_its_outcome,
                hanging_commit_of_an_ordinary_claim_is_recognized,
                lost_reply_is_a_retryable_error_and_keeps_the_key_counted,
                cancelled_commit_is_atomic_and_returns_a_clean_connection,
                shared_transaction_counts_only_its_completed_keys,
                commit_releases_the_server_connection_of_a_pooler
            );
        }
    };
    ($sqlx:ident: $($test:ident),+) => {$(
        #[tokio::test]
        async fn $test() {
            super::$test::<$sqlx::PgPool>().await;
        }
    )+};
}

with_sqlx!(with_sqlx_0_8, "sqlx-0_8", sqlx);
with_sqlx!(with_sqlx_0_9, "sqlx-0_9", sqlx_0_9);

/// An inbox whose pool connects to an address of the test's choice. Its store connects directly.
struct Rig<P> {
    ledger: Ledger,
    pool: P,
    inbox: Inbox<P>,
}

impl<P: Pool> Rig<P> {
    async fn new(ledger: &Ledger, address: &str) -> Self {
        let pool = P::open(address).await;
        let inbox = Inbox::new(ledger.schema.store().await, pool.clone()).await.unwrap();
        Self { ledger: ledger.clone(), pool, inbox }
    }

    /// Begins a single write that has booked `id`.
    async fn book(&self, id: &str) -> (Claim, P::Tx) {
        let (claim, mut tx) = begin(&self.inbox, id).await;
        tx.run(self.ledger.schema.sql(&format!("INSERT INTO @.ledger VALUES ('{id}')"))).await.unwrap();
        (claim, tx)
    }

    /// Books `id`, runs `sql` without looking at its result, and commits.
    async fn commit_after(&self, id: &str, sql: &str) -> Result<bool, StoreError> {
        let (claim, mut tx) = self.book(id).await;
        let _ = tx.run(self.ledger.schema.sql(sql)).await;
        commit(&self.inbox, claim, tx).await
    }

    /// Books the ID of each of the ordinary `claims`, runs `sql` without looking at its result, and completes them.
    async fn complete(
        &self,
        claims: &[&Claim],
        sql: &str,
        result: Option<&'static str>,
    ) -> Result<bool, StoreError> {
        let mut tx = self.inbox.begin(claims[0]).await.unwrap();
        let mut requests = Vec::new();
        for &claim in claims {
            let id = claim.key.id().as_str();
            tx.run(self.ledger.schema.sql(&format!("INSERT INTO @.ledger VALUES ('{id}')"))).await.unwrap();
            let verb = Transition::Complete { result: result.map(Into::into) };
            requests.push(SettleRequest { claim: claim.clone(), verb, group: None });
        }
        let _ = tx.run(self.ledger.schema.sql(sql)).await;
        self.inbox.commit_many(tx, requests).await
    }

    /// Asserts that exactly `ids` are booked, stored and counted.
    async fn assert_committed(&self, ids: &[&str]) {
        assert!(self.pool.is_clean().await);
        assert_eq!(self.ledger.commits().await, ids);
        let records = self.ledger.schema.select_text("SELECT count(*)::text FROM @.records").await;
        assert_eq!(records, ids.len().to_string());
        assert_eq!(self.inbox.stats().await.unwrap().keys, ids.len() as u64);
    }

    /// Fails the check and the commit in every way, between two commits that succeed.
    async fn assert_failures_commit_nothing(&self) {
        // This error has the SQLSTATE with which the check reports a read-only server.
        let trigger = "CREATE FUNCTION @.refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE SQLSTATE '22007'; END $$;
            CREATE CONSTRAINT TRIGGER refuse AFTER INSERT ON @.inputs INITIALLY DEFERRED
                FOR EACH ROW EXECUTE FUNCTION @.refuse()";
        self.ledger.schema.run(trigger).await;
        assert!(self.commit_after("first", "SELECT").await.unwrap());
        for (sql, expected, is_retryable) in [
            ("SELECT 1 / 0", "25P02", false),
            ("ROLLBACK AND CHAIN", "42704", false),
            ("SET LOCAL default_transaction_read_only = on", "read-only", true),
            ("INSERT INTO @.deferred VALUES (1), (1)", "23505", false),
            ("INSERT INTO @.inputs VALUES ('')", "22007", false),
        ] {
            let error = self.commit_after("second", sql).await.unwrap_err();
            assert!(error.to_string().contains(expected), "{sql}: {error}");
            assert_eq!(error.is_retryable(), is_retryable, "{sql}: {error}");
            // Only a failed commit has counted its key, and must subtract it again.
            self.assert_committed(&["first"]).await;
        }
        assert!(self.commit_after("second", "SELECT").await.unwrap());
        self.assert_committed(&["first", "second"]).await;
    }
}

async fn commit_does_not_wait_for_the_end_of_the_chained_transaction<P: Pool>() {
    let Some(ledger) = Ledger::create().await else { return };
    let (proxy, release) = holding(ledger.schema.address(), b"COMMIT\0").await;
    let rig = Rig::<P>::new(&ledger, &proxy.address).await;
    assert!(tokio::time::timeout(WAIT_TIMEOUT, rig.commit_after("a", "SELECT")).await.unwrap().unwrap());
    assert_eq!(ledger.commits().await, ["a"]);
    release.cancel();
    rig.assert_committed(&["a"]).await;
}

async fn chained_transaction_ends_while_the_runtime_is_blocked<P: Pool>() {
    let Some(ledger) = Ledger::create().await else { return };
    let address = ledger.schema.address().to_owned();
    let rig = Rig::<P>::new(&ledger, &address).await;
    assert!(rig.commit_after("a", "SET application_name = '@'").await.unwrap());
    let sql =
        ledger.schema.sql("SELECT FROM pg_stat_activity WHERE application_name = '@' AND state = 'idle'");
    let watcher = std::thread::spawn(move || {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        runtime.block_on(async { until_row(&connect(&address).await, &sql).await });
    });
    watcher.join().unwrap();
    rig.assert_committed(&["a"]).await;
}

async fn failed_check_differs_from_a_failed_commit<P: Pool>() {
    let Some(ledger) = Ledger::create().await else { return };
    let (proxy, sent) = recording(ledger.schema.address()).await;
    Rig::<P>::new(&ledger, &proxy.address).await.assert_failures_commit_nothing().await;
    assert_eq!(String::from_utf8_lossy(&sent.lock().unwrap()).matches(JOINED).count(), 7);
}

async fn stale_owner_commits_nothing<P: Pool>() {
    let Some(ledger) = Ledger::create().await else { return };
    let address = ledger.schema.address();
    let (stale, successor) = (Rig::<P>::new(&ledger, address).await, Rig::<P>::new(&ledger, address).await);
    // The owner loses its lock, with or without its session, and keeps writing.
    for (id, loss) in [("a", "ROLLBACK AND CHAIN"), ("b", "SELECT pg_terminate_backend(pg_backend_pid())")] {
        let (claim, mut tx) = stale.book(id).await;
        let _ = tx.run(loss.to_owned()).await;
        // The server reports a termination before it releases the locks.
        ledger.schema.run("BEGIN; LOCK @.records IN SHARE MODE; COMMIT").await;
        assert!(successor.commit_after(id, "SELECT").await.unwrap());
        let _ = tx.run(ledger.schema.sql("INSERT INTO @.ledger VALUES ('stale')")).await;
        commit(&stale.inbox, claim, tx).await.unwrap_err();
    }
    stale.assert_committed(&["a", "b"]).await;
}

async fn lost_claim_stops_the_commit_in_its_own_request<P: Pool>() {
    let Some(ledger) = Ledger::create().await else { return };
    let (proxy, sent) = recording(ledger.schema.address()).await;
    let rig = Rig::<P>::new(&ledger, &proxy.address).await;
    let (held, lost) = (claim(&rig.inbox, "a").await, claim(&rig.inbox, "b").await);
    let release = Transition::Release { delay: Duration::ZERO };
    let release = SettleRequest { claim: lost.clone(), verb: release, group: None };
    rig.inbox.settle_many(vec![release]).await.remove(0).unwrap();
    let successor = claim(&rig.inbox, "b").await;

    assert!(!rig.complete(&[&lost], "SELECT", None).await.unwrap());
    assert!(!rig.complete(&[&held, &lost], "SELECT", None).await.unwrap());
    assert!(ledger.commits().await.is_empty());
    assert!(rig.complete(&[&held], "SELECT", None).await.unwrap());
    assert!(rig.complete(&[&successor], "SELECT", None).await.unwrap());
    // The store has this outcome already, so its writes must not be repeated.
    assert!(!rig.complete(&[&held], "SELECT", None).await.unwrap());
    rig.assert_committed(&["a", "b"]).await;
    assert_eq!(String::from_utf8_lossy(&sent.lock().unwrap()).matches(JOINED).count(), 5);
}

async fn failed_commit_of_an_ordinary_claim_is_no_refusal<P: Pool>() {
    let Some(ledger) = Ledger::create().await else { return };
    // This error has the SQLSTATE with which the check reports a lost claim.
    let trigger = "CREATE FUNCTION @.refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE SQLSTATE '22P02'; END $$;
        CREATE CONSTRAINT TRIGGER refuse AFTER INSERT ON @.inputs INITIALLY DEFERRED
            FOR EACH ROW EXECUTE FUNCTION @.refuse()";
    ledger.schema.run(trigger).await;
    let rig = Rig::<P>::new(&ledger, ledger.schema.address()).await;
    let held = claim(&rig.inbox, "a").await;
    for (sql, expected) in [
        ("INSERT INTO @.inputs VALUES ('')", "22P02"),
        ("SELECT 1 / 0", "25P02"),
        ("ROLLBACK AND CHAIN", "42704"),
    ] {
        let error = rig.complete(&[&held], sql, None).await.unwrap_err();
        assert!(error.to_string().contains(expected) && !error.is_retryable(), "{sql}: {error}");
    }
    assert!(rig.complete(&[&held], "SELECT", None).await.unwrap());
    rig.assert_committed(&["a"]).await;
}

async fn hanging_commit_of_an_ordinary_claim_is_recognized<P: Pool>() {
    let Some(ledger) = Ledger::create().await else { return };
    let trigger = "CREATE FUNCTION @.hang() RETURNS trigger LANGUAGE plpgsql SET lock_timeout = 0 AS $$ BEGIN
            PERFORM pg_advisory_xact_lock(hashtext('@'));
            RETURN NULL;
        END $$;
        CREATE CONSTRAINT TRIGGER hang AFTER INSERT ON @.ledger INITIALLY DEFERRED
            FOR EACH ROW EXECUTE FUNCTION @.hang()";
    ledger.schema.run(trigger).await;
    let rig = Rig::<P>::new(&ledger, ledger.schema.address()).await;
    let (held, blocker) = (claim(&rig.inbox, "a").await, connect(ledger.schema.address()).await);
    blocker.batch_execute(&ledger.schema.sql("SELECT pg_advisory_lock(hashtext('@'))")).await.unwrap();
    let is_blocked = "pg_backend_pid() = ANY (pg_blocking_pids(pid))";
    let unblock = async {
        until_row(&blocker, &format!("{} AND {is_blocked}", find_hanging_commit(Duration::ZERO))).await;
        blocker.batch_execute("SELECT pg_advisory_unlock_all()").await.unwrap();
    };
    let claims = [&held];
    let (committed, ()) = tokio::join!(rig.complete(&claims, "SELECT", None), unblock);
    assert!(committed.unwrap());
}

async fn result_is_sent_as_a_parameter<P: Pool>() {
    let Some(ledger) = Ledger::create().await else { return };
    let (proxy, sent) = recording(ledger.schema.address()).await;
    let rig = Rig::<P>::new(&ledger, &proxy.address).await;
    let held = claim(&rig.inbox, "a").await;
    assert!(rig.complete(&[&held], "SELECT", Some("private")).await.unwrap());
    rig.assert_committed(&["a"]).await;
    assert!(!String::from_utf8_lossy(&sent.lock().unwrap()).contains(JOINED));
}

/// Adds an entry to `queue`, and takes it.
async fn push_and_take(store: &dyn QueueStore, queue: &QueueName) -> (QueueName, EntryLocation) {
    store.push(vec![Entry { queue: queue.clone(), ..entry(1, "") }]).await.unwrap();
    let held = store.hold(HOLDER, vec![(queue.clone(), WAIT_TIMEOUT)]).await.unwrap().remove(0);
    let shards = held.leases.iter().map(|lease| lease.shard).collect();
    let take = Take { queue: queue.clone(), shards, skip: Vec::new(), limit: 1, bytes: usize::MAX };
    (queue.clone(), store.take(take).await.unwrap().entries[0].place)
}

async fn entry_is_removed_only_with_its_outcome<P: Pool>() {
    let Some(ledger) = Ledger::create().await else { return };
    let (proxy, sent) = recording(ledger.schema.address()).await;
    let Rig { inbox, .. } = Rig::<P>::new(&ledger, &proxy.address).await;
    let store = ledger.schema.store().await;
    // The name has every character that is special in a literal or in a template.
    let queue = QueueName::new(r#"it's $1, "$13" {\ä} @@"#).unwrap();
    let waiting = async || store.list(&queue, ListKind::Waiting, None, 10).await.unwrap().entries.len();
    let complete = async |claim: &Claim,
                          finished: &[(QueueName, EntryLocation)],
                          result: Option<&'static str>,
                          sql: &str| {
        let mut tx = inbox.begin(claim).await.unwrap();
        tx.run(ledger.schema.sql(sql)).await.unwrap();
        inbox.__private_commit_removing(tx, claim, result.map(Into::into), finished.to_vec()).await
    };
    let results = [("joined", None), ("with a result", Some("private"))];
    for (id, result) in results {
        let finished = [push_and_take(&store, &queue).await];
        let lost = claim(&inbox, id).await;
        let release = Transition::Release { delay: Duration::ZERO };
        let release = SettleRequest { claim: lost.clone(), verb: release, group: None };
        inbox.settle_many(vec![release]).await.remove(0).unwrap();
        let held = claim(&inbox, id).await;

        let refused = complete(&lost, &finished, result, "SELECT").await.unwrap();
        assert!(matches!(refused, TxAnswer::Settled(SettleAnswer::Refused(_))), "{refused:?}");
        complete(&held, &finished, result, "INSERT INTO @.deferred VALUES (1), (1)").await.unwrap_err();
        assert_eq!(waiting().await, 1, "{id}");
        let applied = complete(&held, &finished, result, "SELECT").await.unwrap();
        assert!(matches!(applied, TxAnswer::Settled(SettleAnswer::Applied(_))), "{applied:?}");
        assert_eq!(waiting().await, 0, "{id}");
    }
    assert_eq!(String::from_utf8_lossy(&sent.lock().unwrap()).matches(JOINED).count(), 3);

    // Outside a transaction, the removal would be committed by itself.
    let (held, finished) = (claim(&inbox, "ended").await, [push_and_take(&store, &queue).await]);
    for (id, result) in results {
        complete(&held, &finished, result, "ROLLBACK").await.unwrap_err();
        assert_eq!(waiting().await, 1, "{id}");
    }
}

async fn job_is_removed_in_the_statement_of_its_outcome<P: Pool>() {
    let Some(ledger) = Ledger::create().await else { return };
    let (proxy, sent) = recording(ledger.schema.address()).await;
    let Rig { inbox, .. } = Rig::<P>::new(&ledger, &proxy.address).await;
    let jobs = Jobs::builder(inbox.clone(), "jobs").build().unwrap();
    jobs.enqueue_all(["a", "b", "c"].map(|id| Job::new(id, ""))).await.unwrap();
    run_until_empty(&inbox, jobs.worker().build_in_tx(inbox.clone(), ledger.clone()).unwrap()).await;
    // Jobs without an ordering key run concurrently.
    let mut commits = ledger.commits().await;
    commits.sort();
    assert_eq!(commits, ["a", "b", "c"]);

    let sent = String::from_utf8_lossy(&sent.lock().unwrap()).into_owned();
    // A zero byte ends the text of each statement, and sqlx sends a prepared statement's text once.
    let removals =
        sent.split('\0').filter(|text| text.contains("queue_attach(") || text.contains("complete("));
    assert_eq!(Vec::from_iter(removals.map(|text| text.contains("complete("))), [true]);
}

async fn lost_reply_is_a_retryable_error_and_keeps_the_key_counted<P: Pool>() {
    let Some(ledger) = Ledger::create().await else { return };
    let proxy = cut_after(ledger.schema.address(), JOINED.as_bytes()).await;
    let rig = Rig::<P>::new(&ledger, &proxy.address).await;
    let error = rig.commit_after("a", "SELECT").await.unwrap_err();
    assert!(error.is_retryable(), "{error}");
    rig.assert_committed(&["a"]).await;
}

async fn cancelled_commit_is_atomic_and_returns_a_clean_connection<P: Pool>() {
    let Some(ledger) = Ledger::create().await else { return };
    let rig = Rig::<P>::new(&ledger, ledger.schema.address()).await;
    let (mut stored, mut max_polls, mut was_cancelled_late) = (Vec::new(), 0, false);
    for round in 0..200 {
        let id = format!("{round:03}");
        let (claim, tx) = rig.book(&id).await;
        let (mut committing, mut polls) = (Box::pin(commit(&rig.inbox, claim, tx)), 0..max_polls);
        let has_finished = poll_fn(|context| match polls.next().map(|_| committing.as_mut().poll(context)) {
            Some(Poll::Ready(committed)) => Poll::Ready(committed.unwrap()),
            Some(Poll::Pending) if !polls.is_empty() => Poll::Pending,
            _ => Poll::Ready(false),
        })
        .await;
        drop(committing);
        assert!(rig.pool.is_clean().await, "after {max_polls} polls");
        if rig.inbox.get(&request(&id).key).await.unwrap().is_some() {
            was_cancelled_late |= !has_finished;
            stored.push(id);
        }
        rig.assert_committed(&Vec::from_iter(stored.iter().map(String::as_str))).await;
        if has_finished && was_cancelled_late {
            return;
        }
        // On a busy machine, the response can arrive within the poll that has sent the request.
        max_polls = if has_finished { 1 } else { max_polls + 1 };
    }
    panic!("no commit was cancelled after its request was sent");
}

async fn shared_transaction_counts_only_its_completed_keys<P: Pool>() {
    let Some(ledger) = Ledger::create().await else { return };
    let (proxy, sent) = recording(ledger.schema.address()).await;
    let Rig { inbox, pool, .. } = Rig::<P>::new(&ledger, &proxy.address).await;
    let (first, _) = begin(&inbox, "a").await;
    let claims = ["a", "b", "unused"].map(|id| Claim { key: request(id).key, ..first.clone() });
    let keys = &claims.each_ref().map(|claim| NewKey { claim, fingerprint: None });
    let all = Begin { keys, time_limit: Duration::MAX };
    let tx = inbox.begin_with_outcomes(all).await.unwrap().unwrap();
    let [a, b, unused] = claims;
    let completed = &[a, b].map(|claim| SettleRequest {
        claim,
        verb: Transition::Complete { result: None },
        group: None,
    });
    let finish = Finish { completed, unused: &[&unused], next: None };
    assert!(matches!(inbox.commit_outcomes(tx, finish).await.unwrap(), Finished::Committed(None)));
    assert!(pool.is_clean().await && String::from_utf8_lossy(&sent.lock().unwrap()).contains(JOINED));
    assert_eq!(inbox.stats().await.unwrap().keys, 2);
    assert!(inbox.get(&unused.key).await.unwrap().is_none());
}

async fn commit_releases_the_server_connection_of_a_pooler<P: Pool>() {
    // With one server connection, sqlx also finds its prepared statements behind a PgBouncer before 1.21.
    let settings = "default_pool_size = 1\nignore_startup_parameters = extra_float_digits";
    let Some(pooler) = Pooler::start("joined_commit", settings).await else { return };
    let Some(ledger) = Ledger::create().await else { return };
    let rig = Rig::<P>::new(&ledger, &pooler.address).await;
    rig.assert_failures_commit_nothing().await;
    assert!(rig.commit_after("third", "SELECT").await.unwrap());
    let other_client = connect(&pooler.address).await;
    let outside_a_transaction = other_client.batch_execute("SELECT 1 / (now() = statement_timestamp())::int");
    tokio::time::timeout(WAIT_TIMEOUT, outside_a_transaction).await.unwrap().unwrap();
    rig.assert_committed(&["first", "second", "third"]).await;
}
