//! Tests for workers that write each record once, on the store's own pool.

use std::sync::{Arc, Barrier, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use einmal::claim::Phase;
use einmal::outbox::Message;
use einmal::worker::Lanes;
use einmal::{
    Context, DedupStore, Failure, Idempotent, InboxMode, Policy, Reply, Settings, StoredResult, TxHandler,
};
use einmal_postgres::{Isolation, PostgresConfigBuilder, PostgresStore, PostgresTx};
use einmal_services::postgres::Cluster;
use einmal_services::wait::until_async;
use futures_util::future::join_all;
use rustix::process::{Pid, Signal, kill_process};
use tokio_postgres::{Client, NoTls};
use tokio_util::sync::CancellationToken;

use crate::common::ledger::{Ledger, Style, run_worker};
use crate::common::pooler::Pooler;
use crate::common::proxy::{MovableAddress, recording};
use crate::common::{Schema, WAIT_TIMEOUT, connect, dedicated, request, until_row};

/// Books each message. An ID that starts with `waits` first waits until the test resumes it.
#[derive(Clone)]
struct Book {
    ledger: Ledger,
    runs: Arc<Mutex<Vec<String>>>,
    waiting: CancellationToken,
    resumed: CancellationToken,
    thawed: Arc<Barrier>,
}

#[async_trait]
impl TxHandler<PostgresStore> for Book {
    async fn handle(&self, context: Context, tx: &mut PostgresTx) -> Result<Reply, Failure> {
        let id = context.key().id().as_str();
        self.runs.lock().unwrap().push(id.to_owned());
        if id.starts_with("waits") {
            self.wait().await;
        } else if id == "freezes" && !self.waiting.is_cancelled() {
            self.waiting.cancel();
            self.thawed.wait();
        }
        tx.execute(&self.ledger.schema.sql("INSERT INTO @.ledger VALUES ($1)"), &[&id]).await?;
        match id {
            "idles" => self.wait().await,
            "sends" => drop(context.send(Message::to("out"))?),
            "result" | "long-result" => return Ok(Reply::bytes(id.to_owned())),
            _ => {}
        }
        Ok(Reply::none())
    }
}

impl Book {
    /// Logs each committed write of a record in the table `writes`.
    async fn new(schema: Schema) -> Self {
        let log = "CREATE TABLE @.writes (operation text, level text, number serial);
            CREATE FUNCTION @.log_write() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
                INSERT INTO @.writes VALUES (TG_OP, current_setting('synchronous_commit'));
                RETURN NULL;
            END $$;
            CREATE CONSTRAINT TRIGGER log AFTER INSERT OR UPDATE ON @.records INITIALLY DEFERRED
                FOR EACH ROW EXECUTE FUNCTION @.log_write()";
        schema.run(log).await;
        let (ledger, (runs, waiting, resumed)) = (Ledger::in_schema(schema).await, Default::default());
        Self { ledger, runs, waiting, resumed, thawed: Arc::new(Barrier::new(2)) }
    }

    async fn create() -> Option<Self> {
        Some(Self::new(Schema::create().await?).await)
    }

    fn config(&self) -> PostgresConfigBuilder {
        self.ledger.schema.config()
    }

    async fn wait(&self) {
        self.waiting.cancel();
        self.resumed.cancelled().await;
    }

    /// Runs a worker with a new store until all messages are settled.
    async fn run(&self, config: PostgresConfigBuilder, settings: Settings, ids: &str) -> PostgresStore {
        let store = PostgresStore::connect(config.build().unwrap()).await.unwrap();
        let idempotent = Idempotent::in_tx(store.clone(), self.clone(), settings).unwrap();
        Box::pin(run_worker(&idempotent, Lanes::Partition, ids)).await;
        store
    }

    /// Runs `action` once a handler is waiting, and then resumes the handler.
    async fn while_waiting<T>(&self, action: impl Future<Output = T>) -> T {
        self.waiting.cancelled().await;
        let _resume = self.resumed.clone().drop_guard();
        action.await
    }

    fn runs(&self) -> String {
        self.runs.lock().unwrap().join(" ")
    }

    async fn booked(&self) -> String {
        self.ledger.booked(Lanes::Partition).await
    }

    async fn writes(&self, column: &str) -> String {
        self.ledger
            .schema
            .select_text(&format!("SELECT string_agg({column}, ' ' ORDER BY number) FROM @.writes"))
            .await
    }

    /// Waits until `condition` holds for the open transactions of the stores.
    async fn until_transactions(&self, condition: &str) {
        let schema = &self.ledger.schema;
        let sql = format!(
            "SELECT FROM pg_stat_activity WHERE application_name = '@' AND backend_xid IS NOT NULL HAVING {condition}"
        );
        until_row(&schema.client().await, &schema.sql(&sql)).await;
    }
}

fn single_write() -> Settings {
    Style::Single.settings(InboxMode::SingleWrite)
}

fn short_lease() -> Settings {
    let lease = Duration::from_secs(4);
    single_write().policy(Policy::builder().lease(lease).retention(lease * 50).build().unwrap())
}

fn occurrences(sent: &Mutex<Vec<u8>>, text: &str) -> usize {
    String::from_utf8_lossy(&sent.lock().unwrap()).matches(text).count()
}

#[tokio::test]
async fn new_message_costs_one_insert_and_begins_with_the_previous_commit() {
    let Some(book) = Book::create().await else { return };
    let (proxy, sent) = recording(book.ledger.schema.address()).await;
    let settings = book.ledger.with_manual_clock(single_write());
    let began = tokio::time::Instant::now();
    let store = book.run(book.ledger.schema.config_at(&proxy.address), settings, "a b c d a").await;
    let seconds = usize::try_from(began.elapsed().as_secs()).unwrap();
    book.run(book.config(), single_write(), "d c").await;
    assert_eq!([book.runs(), book.booked().await], ["a b c d"; 2]);
    assert_eq!(book.writes("operation").await, "INSERT INSERT INSERT INSERT");
    assert_eq!(store.stats().await.unwrap().keys, 4);
    let [begun, chained, resumed] =
        ["DEFERRABLE", "COMMIT AND CHAIN", "SET LOCAL idle"].map(|text| occurrences(&sent, text));
    assert_eq!((begun + chained, resumed), (4, 0));
    // A connection commits plainly once a second.
    assert!(begun <= 1 + seconds, "{begun} transactions began by themselves in {seconds} s");
}

#[tokio::test]
async fn only_a_result_updates_the_record() {
    for shared_tx in [1, 32] {
        let Some(book) = Book::create().await else { return };
        let policy = Policy::builder().shared_tx(shared_tx).max_result(8).build().unwrap();
        let settings = book.ledger.with_manual_clock(single_write().policy(policy));
        let store = book.run(book.config(), settings, "result a long-result").await;
        assert_eq!(book.writes("nullif(operation, 'INSERT')").await, "UPDATE UPDATE");
        for (id, result) in [
            ("result", StoredResult::Kept("result".into())),
            ("a", StoredResult::None),
            ("long-result", StoredResult::NotKept { len: 11 }),
        ] {
            let phase = store.get(&request(id).key).await.unwrap().unwrap().phase;
            assert!(matches!(&phase, Phase::Completed(outcome) if outcome.result == result), "{phase:?}");
        }
    }
}

/// The insert of the next message is pipelined behind a swallowed error and behind a `COMMIT` that fails (`deferred`).
/// `slow` ends a shared transaction early, which leaves records unused.
async fn assert_failures_lose_nothing(ledger: &Ledger, config: PostgresConfigBuilder) {
    let store = PostgresStore::connect(config.build().unwrap()).await.unwrap();
    for style in [Style::Single, Style::Shared, Style::Batch] {
        for id in ["fails", "swallows", "deferred", "slow"] {
            ledger.clear().await;
            let (ids, mut settings) = (format!("a {id} z"), style.settings(InboxMode::SingleWrite));
            if id == "slow" {
                settings = ledger.with_manual_clock(settings);
            }
            ledger.run(&store, (style, Lanes::Partition), settings, &ids).await;
            assert_eq!(ledger.booked(Lanes::Partition).await, ids, "{style:?}");
            assert_eq!(store.stats().await.unwrap().keys, 3, "{style:?} {id}");
            let failures = ledger.schema.select_text("SELECT sum(failures)::text FROM @.records").await;
            assert_eq!(failures, if id == "slow" { "0" } else { "1" }, "{style:?} {id}");
        }
    }
}

#[tokio::test]
async fn failures_lose_no_message_and_keep_the_key_count_exact() {
    let Some(ledger) = Ledger::create().await else { return };
    assert_failures_lose_nothing(&ledger, ledger.schema.config()).await;
}

#[tokio::test]
async fn pooler_gets_single_writes_without_session_state() {
    let Some(pooler) = Pooler::start("single_write", "").await else { return };
    let Some(book) = Book::create().await else { return };
    let (proxy, sent) = recording(&pooler.address).await;
    let config = book.ledger.schema.config_at(&proxy.address).pooler(true);
    book.run(config.clone(), single_write(), "a b c a").await;
    assert_eq!(book.writes("operation").await, "INSERT INSERT INSERT");
    assert_failures_lose_nothing(&book.ledger, config).await;
    assert_eq!(["AND CHAIN", "SET SESSION"].map(|text| occurrences(&sent, text)), [0, 0]);
}

#[tokio::test]
async fn concurrent_duplicate_neither_runs_nor_blocks_other_messages() {
    let Some(book) = Book::create().await else { return };
    let config = book.config().tx_connections(1).store_connections(1).build().unwrap();
    let second = PostgresStore::connect(config).await.unwrap();
    // Only the short lock timeout can end the duplicate's wait.
    let settings = || single_write().policy(Policy::builder().lease(WAIT_TIMEOUT * 10).build().unwrap());
    let idempotent = Idempotent::in_tx(second.clone(), book.clone(), settings()).unwrap();
    let duplicate = async {
        book.waiting.cancelled().await;
        run_worker(&idempotent, Lanes::Partition, "a waits").await;
    };
    let others = book.while_waiting(async {
        until_async("a is booked", WAIT_TIMEOUT, async || book.booked().await == "a").await;
        run_worker(&idempotent, Lanes::Partition, "b").await;
    });
    tokio::join!(book.run(book.config(), settings(), "waits"), duplicate, others);
    assert_eq!([book.runs(), book.booked().await], ["waits a b", "a b waits"]);
    assert_eq!(second.stats().await.unwrap().keys, 3);
}

#[tokio::test]
async fn frozen_holder_loses_its_lock() {
    let Some(book) = Book::create().await else { return };
    let (frozen, (done, finished)) = (book.clone(), tokio::sync::oneshot::channel());
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        // It keeps its lock for the longer of the two.
        let limit = Duration::from_secs(4);
        let policy = Policy::builder().lease(limit).time_limit(limit).retention(limit * 50).build().unwrap();
        runtime.block_on(frozen.run(frozen.config(), single_write().policy(policy), "a freezes"));
        drop(frozen);
        done.send(())
    });
    let store = book.while_waiting(Box::pin(book.run(book.config(), short_lease(), "freezes"))).await;
    book.thawed.wait();
    finished.await.unwrap();
    assert_eq!([book.runs(), book.booked().await], ["a freezes freezes", "a freezes"]);
    assert_eq!(store.stats().await.unwrap().keys, 2);
}

#[tokio::test]
async fn slow_work_before_the_first_statement_may_outlast_the_lease() {
    let cases = [
        (InboxMode::SingleWrite, Isolation::ReadCommitted, "waits"),
        (InboxMode::SingleWrite, Isolation::ReadCommitted, "a waits"),
        (InboxMode::ClaimFirst, Isolation::Serializable, "waits"),
    ];
    join_all(cases.map(async |(mode, isolation, ids)| {
        let Some(book) = Book::create().await else { return };
        let slow = book.until_transactions("coalesce(min(xact_start) < now() - interval '5 s', true)");
        tokio::join!(
            book.run(
                book.ledger.schema.config_with_idle_timeout("4s").isolation(isolation),
                short_lease().inbox_mode(mode),
                ids
            ),
            book.while_waiting(slow)
        );
        assert_eq!([book.runs(), book.booked().await], [ids; 2]);
        // The slow work has not used up any of the retention.
        let sql = "SELECT (max(expires_at - first_at) >= 205e6)::text FROM @.records";
        assert_eq!(book.ledger.schema.select_text(sql).await, "true");
    }))
    .await;
}

#[tokio::test]
async fn heartbeat_ends_with_the_first_statement() {
    let Some(book) = Book::create().await else { return };
    let ended = book.while_waiting(book.until_transactions("count(*) = 0"));
    let (store, ()) = tokio::join!(
        book.run(book.ledger.schema.config_with_idle_timeout("4s"), short_lease(), "a idles"),
        ended
    );
    assert_eq!([book.runs(), book.booked().await], ["a idles idles", "a idles"]);
    assert_eq!(store.get(&request("idles").key).await.unwrap().unwrap().counters.failures, 1);
}

#[tokio::test]
async fn open_transaction_does_not_commit_on_the_old_primary_after_a_switchover() {
    let Some((_dir, primary)) = dedicated::cluster("single_write") else { return };
    primary.start(&[]).unwrap();
    let (old, address) = (connect(&primary.address()).await, MovableAddress::new(&primary).await);
    let book = Book::new(Schema::at(primary.address()).await).await;
    let dir = einmal_services::server_folder().unwrap();
    let switchover = book.while_waiting(async {
        old.batch_execute("ALTER SYSTEM SET default_transaction_read_only = on").await.unwrap();
        old.batch_execute("SELECT pg_reload_conf()").await.unwrap();
        until_row(&old, "SELECT WHERE current_setting('transaction_read_only') = 'on'").await;
        let standby = primary.standby(dir.path()).unwrap();
        standby.start(&["default_transaction_read_only=off"]).unwrap();
        standby.promote().unwrap();
        address.move_to(&standby);
        standby
    });
    let settings = single_write().policy(Policy::builder().lease(WAIT_TIMEOUT).build().unwrap());
    let (store, standby) = tokio::join!(
        book.run(book.ledger.schema.config_at(&address.address), settings, "a waits z"),
        switchover
    );
    let sql = book.ledger.schema.sql("SELECT string_agg(id, ' ' ORDER BY number) FROM @.ledger");
    let on_new_primary = connect(&standby.address()).await.query_one(&sql, &[]).await.unwrap().get(0);
    assert_eq!([book.booked().await, on_new_primary], ["a", "a waits z"]);
    assert_eq!(store.get(&request("waits").key).await.unwrap().unwrap().counters.attempts(), 0);
}

/// A dedicated server whose WAL writer is stopped, so that only a synchronous commit writes the WAL.
struct UnflushedServer<'a> {
    cluster: &'a Cluster,
    client: Client,
    wal_writer: Pid,
}

impl<'a> UnflushedServer<'a> {
    async fn start(cluster: &'a Cluster) -> (Book, Self) {
        cluster.start(&["autovacuum=off", "bgwriter_lru_maxpages=0", "wal_writer_delay=10s"]).unwrap();
        let (book, client) =
            (Book::new(Schema::at(cluster.address()).await).await, connect(&cluster.address()).await);
        // It must be idle, or it would be stopped while it holds a lock.
        let idle = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'WalWriterMain'";
        loop {
            let Some(row) = client.query_opt(idle, &[]).await.unwrap() else { continue };
            let wal_writer = Pid::from_raw(row.get(0)).unwrap();
            kill_process(wal_writer, Signal::STOP).unwrap();
            if client.query_opt(idle, &[]).await.unwrap().is_some() {
                return (book, Self { cluster, client, wal_writer });
            }
            kill_process(wal_writer, Signal::CONT).unwrap();
        }
    }

    /// Crashes the server, and waits for its recovery. Its start time stays the same, so nothing announces the crash.
    async fn crash(&self) {
        kill_process(self.wal_writer, Signal::KILL).unwrap();
        let has_recovered = async || {
            self.client.is_closed() && tokio_postgres::connect(&self.cluster.address(), NoTls).await.is_ok()
        };
        until_async("the server has recovered", WAIT_TIMEOUT, has_recovered).await;
    }
}

#[tokio::test]
async fn settled_messages_survive_a_crash() {
    let Some((_dir, cluster)) = dedicated::cluster("single_write") else { return };
    let (book, server) = UnflushedServer::start(&cluster).await;
    book.run(book.config(), book.ledger.with_manual_clock(single_write()), "a sends b c").await;
    server.crash().await;
    assert_eq!(book.booked().await, "a sends b c");
    assert!(book.writes("level").await.starts_with("on on on"));
}
