//! The procedure of `docs/operations/restoring.md`. The `einmal` commands are read from that page.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal_app::{
    Context, Json, MemoryStore, Message, MessageId, ResultExt, Sender, Service, State, Steps, handler, store,
};
use einmal_services::postgres::Cluster;
use einmal_services::wait::until_async;
use einmal_services::{server_folder, short_or_long};
use einmal_test_support::service::{Running, TIMEOUT, until};
use serde_json::Value;
use sqlx::{MySqlPool, PgPool, PgTransaction};

use super::{Topic, einmal, sorted, start_mysql};

const PAGE: &str = include_str!("../../../../docs/operations/restoring.md");
const HOUR: Duration = Duration::from_secs(3600);
/// This payment is older than the start of the replay.
const OLD: &str = "old";
const IN_BACKUP: [&str; 3] = ["a1", "a2", "a3"];
const LOST: [&str; 3] = ["b1", "b2", "b3"];

type Received = Arc<Mutex<Vec<String>>>;

/// Returns the arguments of the page's command `einmal NAME`, for the message `id`.
fn page_command(name: &str, id: &str) -> String {
    let mut commands = PAGE.lines().filter_map(|line| line.trim().strip_prefix("einmal "));
    commands.find(|line| line.starts_with(name)).unwrap().replace("p1", id)
}

fn send_receipt(context: &Context, out: &Sender) -> anyhow::Result<()> {
    let key = context.downstream_key("receipt", 32)?;
    // One ordering key for all receipts makes the last payment's receipt the last one to arrive.
    let receipt = Message::to("receipts").header("receipt-key", key).in_order_of("all");
    out.send(receipt.json(context.key().id().as_str())?)?;
    Ok(())
}

/// The topics, and a service that receives the receipts twice: by the header, and by their own IDs.
struct Shop {
    payments: Topic,
    receipts: Topic,
    by_header: Received,
    by_id: Received,
    receiver: Running,
}

impl Shop {
    async fn new() -> Option<Self> {
        async fn receive(
            Json(payment): Json<String>,
            State(received): State<Received>,
        ) -> anyhow::Result<()> {
            received.lock().unwrap().push(payment);
            Ok(())
        }
        let (payments, receipts) = (Topic::new().await?, Topic::new().await?);
        let (by_header, by_id) = (Received::default(), Received::default());
        let subscribe = |group| {
            receipts.broker().subscribe(&receipts.name, &receipts.group(group)).strict_partition_order()
        };
        let receiver = Service::builder(MemoryStore::default())
            .consume(
                subscribe("header").id_header("receipt-key"),
                handler(receive).with_state(by_header.clone()),
            )
            .consume(subscribe("id"), handler(receive).with_state(by_id.clone()));
        Some(Self { payments, receipts, by_header, by_id, receiver: Running::start(receiver) })
    }

    fn start<S: einmal::DedupStore + Clone>(
        &self,
        store: S,
        handler: impl einmal_app::IntoHandler<S>,
    ) -> Running {
        let (broker, topic) = (self.payments.broker(), &self.payments);
        let payments = broker.subscribe(&topic.name, &topic.group("ledger")).scope("ledger").id_at("/id");
        let service = Service::builder(store).consume(payments.order_by_key(), handler);
        Running::start(service.destination("receipts", broker.destination(&self.receipts.name).unwrap()))
    }

    async fn pay_before_backup(&self) {
        self.payments.publish(2 * HOUR, &[OLD]).await;
        self.payments.publish(Duration::ZERO, &IN_BACKUP).await;
        self.receipts.until_len(4).await;
    }

    async fn pay_after_backup(&self) {
        self.payments.publish(Duration::ZERO, &LOST).await;
        self.receipts.until_len(7).await;
    }

    /// Waits until the replay has brought the topic to `receipts` records, and handles one more payment. Asserts that
    /// both consumers handled each receipt once. Returns the payments that have a receipt.
    async fn finish(self, running: Running, receipts: i64, others: &[&str]) -> Vec<String> {
        self.receipts.until_len(receipts).await;
        self.payments.publish(Duration::ZERO, &["new"]).await;
        for received in [&self.by_header, &self.by_id] {
            until("the last receipt", || received.lock().unwrap().iter().any(|id| id == "new")).await;
        }
        running.stop().await.unwrap();
        self.receiver.stop().await.unwrap();
        let all = sorted([&[OLD, "new"][..], &IN_BACKUP, &LOST, others].concat());
        assert_eq!(sorted(self.by_header.lock().unwrap().clone()), all);
        assert_eq!(sorted(self.by_id.lock().unwrap().clone()), all);
        all
    }
}

async fn book_on_mysql(
    id: MessageId,
    State((pool, is_fixed)): State<(MySqlPool, Arc<AtomicBool>)>,
    context: Context,
    steps: Steps,
    out: Sender,
) -> anyhow::Result<()> {
    let insert = sqlx::query("INSERT INTO ledger VALUES (?)").bind(id.as_str());
    steps
        .transaction(&pool, "book", |tx| Box::pin(async move { insert.execute(&mut **tx).await.map(drop) }))
        .await?;
    let bug = || Err::<(), _>(std::io::Error::other("a bug after the step"));
    match id.as_str() {
        _ if is_fixed.load(SeqCst) => {}
        "failed-in-backup" | "failed" => bug().permanent()?,
        "retrying-in-backup" | "retrying" => bug().unavailable()?,
        _ => {}
    }
    send_receipt(&context, &out)
}

#[tokio::test(flavor = "multi_thread")]
async fn step_with_a_separate_store_recovers_from_a_restore() {
    let Some(shop) = Shop::new().await else { return };
    let Some((_server, pool)) = start_mysql().await else { return };
    let (folder, is_fixed) = (tempfile::tempdir().unwrap(), Arc::<AtomicBool>::default());
    let address = folder.path().join("store").display().to_string();
    let execute = async |sql: &str| _ = sqlx::raw_sql(sql).execute(&pool).await.unwrap();
    let rows = async || {
        sorted(sqlx::query_scalar::<_, String>("SELECT id FROM ledger").fetch_all(&pool).await.unwrap())
    };
    let start = async || {
        let store = store::sled(&address).await.unwrap();
        (
            shop.start(store.clone(), handler(book_on_mysql).with_state((pool.clone(), is_fixed.clone()))),
            store,
        )
    };
    let until_rows =
        async |count| until_async("the rows", TIMEOUT, async || rows().await.len() >= count).await;

    execute("CREATE TABLE ledger (id VARCHAR(40))").await;
    let (running, store) = start().await;
    shop.pay_before_backup().await;
    shop.payments.publish(Duration::ZERO, &["failed-in-backup", "retrying-in-backup"]).await;
    until_rows(6).await;
    execute("CREATE TABLE rows_backup AS SELECT * FROM ledger").await;
    execute("CREATE TABLE steps_backup AS SELECT * FROM einmal_step_results").await;
    shop.payments.publish(Duration::ZERO, &["failed", "retrying"]).await;
    shop.pay_after_backup().await;
    until_rows(11).await;
    let waiting =
        || serde_json::from_str::<Value>(&einmal(&address, "queue list ledger --json")).unwrap().to_string();
    until("the stored retries", || {
        waiting().contains("\"retrying\"") && waiting().contains("retrying-in-backup")
    })
    .await;

    running.stop().await.unwrap();
    store.close().await.unwrap();
    drop(store);
    execute("DELETE FROM ledger; INSERT INTO ledger SELECT * FROM rows_backup").await;
    execute("DELETE FROM einmal_step_results; INSERT INTO einmal_step_results SELECT * FROM steps_backup")
        .await;

    let expired = einmal(&address, &format!("{} --yes", page_command("expire", "")));
    assert!(expired.contains("Expired 7 of 7"), "{expired}");
    let (restored, mut forgotten) = (rows().await, Vec::new());
    for state in ["failed", "released", "interrupted", "in-progress", "dead-letter-pending"] {
        let listed =
            einmal(&address, &format!("{} --json", page_command("list", "").replace("failed", state)));
        for key in serde_json::from_str::<Vec<Value>>(&listed).unwrap() {
            let id = key["id"].as_str().unwrap().to_owned();
            if einmal(&address, &page_command("get", &id)).contains("book: done") && !restored.contains(&id) {
                forgotten.push(id);
            }
        }
    }
    einmal(&address, &format!("{} --yes", page_command("queue dead-letter", "")));
    for id in &forgotten {
        einmal(&address, &format!("{} --yes", page_command("forget", id)));
    }
    assert_eq!(forgotten, ["failed", "retrying"]);
    shop.payments.rewind("ledger", HOUR);
    is_fixed.store(true, SeqCst);
    let (running, _store) = start().await;
    shop.receipts.until_len(7 + 8).await;
    einmal(&address, &format!("{} --yes", page_command("redrive", "")));

    let paid = shop.finish(running, 7 + 9, &["failed", "retrying", "retrying-in-backup"]).await;
    assert_eq!(rows().await, sorted(paid.iter().map(String::as_str).chain(["failed-in-backup"])));
}

const INSERT: &str = "INSERT INTO ledger VALUES ($1)";

async fn book_in_inbox(context: Context, out: Sender, tx: &mut PgTransaction<'static>) -> anyhow::Result<()> {
    sqlx::query(INSERT).bind(context.key().id().as_str()).execute(&mut **tx).await?;
    send_receipt(&context, &out)
}

async fn book_in_step(
    State(pool): State<PgPool>,
    context: Context,
    steps: Steps,
    out: Sender,
) -> anyhow::Result<()> {
    let insert = sqlx::query(INSERT).bind(context.key().id().as_str());
    steps
        .transaction(&pool, "book", |tx| Box::pin(async move { insert.execute(&mut **tx).await.map(drop) }))
        .await?;
    send_receipt(&context, &out)
}

#[derive(Clone, Copy)]
enum Writer {
    Inbox,
    Step,
}

#[derive(Clone, Copy)]
enum Incident {
    Restore,
    Failover,
}

/// The store is in the database that loses the writes, so the procedure's fourth step does not apply.
async fn recover_on_postgres(writer: Writer, incident: Incident) {
    let Some(shop) = Shop::new().await else { return };
    let folders = [(); 2].map(|()| server_folder().unwrap());
    let Some(primary) = Cluster::make(folders[0].path()).unwrap() else {
        return einmal_services::skip("operating", "postgres", ": install postgresql");
    };
    let start = async |server: &Cluster| {
        let pool = PgPool::connect(&server.address()).await.unwrap();
        sqlx::raw_sql("CREATE TABLE IF NOT EXISTS public.ledger (id text)").execute(&pool).await.unwrap();
        einmal_app::step_table::create(&pool).await.unwrap();
        let store = store::inbox(pool.clone()).await.unwrap();
        let running = match writer {
            Writer::Inbox => shop.start(store, handler(book_in_inbox)),
            Writer::Step => shop.start(store, handler(book_in_step).with_state(pool.clone())),
        };
        (running, pool)
    };
    let rows = async |pool: &PgPool| {
        sorted(sqlx::query_scalar::<_, String>("SELECT id FROM ledger").fetch_all(pool).await.unwrap())
    };
    let run = |server: &Cluster, program: &str, arguments: &[&str]| {
        let output = server.client(program).args(arguments).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    };

    primary.start(&[]).unwrap();
    let mut running = Some(start(&primary).await.0);
    shop.pay_before_backup().await;
    // A backup of a running service has the relay's lease, which delays the receipts by 30 seconds.
    if let Some(running) = running.take_if(|_| short_or_long(true, false)) {
        running.stop().await.unwrap();
    }
    let dump = folders[0].path().join("dump").display().to_string();
    let replacement = match incident {
        Incident::Restore => {
            run(&primary, "pg_dump", &["--format=custom", "--file", &dump]);
            Cluster::make(folders[1].path()).unwrap().unwrap()
        }
        // It starts only when the primary is gone, so it receives none of the later writes.
        Incident::Failover => primary.standby(folders[1].path()).unwrap(),
    };
    let running = match running {
        Some(running) => running,
        None => start(&primary).await.0,
    };
    shop.pay_after_backup().await;

    running.stop().await.unwrap();
    primary.kill().unwrap();
    replacement.start(&[]).unwrap();
    match incident {
        Incident::Restore => run(&replacement, "pg_restore", &["--dbname=postgres", &dump]),
        Incident::Failover => replacement.promote().unwrap(),
    }
    assert_eq!(rows(&PgPool::connect(&replacement.address()).await.unwrap()).await.len(), 4);
    shop.payments.rewind("ledger", HOUR);
    let (running, pool) = start(&replacement).await;

    until_async("the lost rows", TIMEOUT, async || rows(&pool).await.len() >= 7).await;
    let paid = shop.finish(running, 7 + 3, &[]).await;
    assert_eq!(rows(&pool).await, paid);
}

#[tokio::test(flavor = "multi_thread")]
async fn inbox_recovers_from_a_restore() {
    Box::pin(recover_on_postgres(Writer::Inbox, Incident::Restore)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn inbox_recovers_from_a_lossy_failover() {
    Box::pin(recover_on_postgres(Writer::Inbox, Incident::Failover)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn step_with_its_store_in_the_same_database_recovers_from_a_lossy_failover() {
    Box::pin(recover_on_postgres(Writer::Step, Incident::Failover)).await;
}
