//! Runs the listings of the jobs guide, each with a failure.

mod chain;
mod parts;

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use einmal_app::{Job, Jobs, Service, handler, store};
use einmal_services::wait::until_async;
use einmal_services::{Service as Server, address_or_skip};
use sqlx::PgPool;
use sqlx::postgres::PgConnectOptions;

use self::chain::{Chunk, import_chunk};
use self::parts::{count_part, start_deletion};
use crate::common::{Running, TIMEOUT, until};

struct Database {
    server: PgPool,
    name: String,
    pool: PgPool,
}

impl Database {
    async fn create(test: &str) -> Option<Self> {
        let url = address_or_skip(Server::Postgres, test)?;
        let server = PgPool::connect(&url).await.unwrap();
        let name = format!("app_{:08x}", rand::random::<u32>());
        sqlx::raw_sql(&format!("CREATE DATABASE {name}")).execute(&server).await.unwrap();
        let options = url.parse::<PgConnectOptions>().unwrap().database(&name);
        let pool = PgPool::connect_with(options).await.unwrap();
        Some(Self { server, name, pool })
    }

    async fn execute(&self, sql: &str) {
        sqlx::raw_sql(sql).execute(&self.pool).await.unwrap();
    }

    async fn number(&self, sql: &str) -> i64 {
        sqlx::query_scalar(sql).fetch_one(&self.pool).await.unwrap()
    }

    async fn until_no_job_waits(&self) {
        let waiting = "SELECT (SELECT count(*) FROM einmal.queue_ready)
            + (SELECT count(*) FROM einmal.queue_delayed) + (SELECT count(*) FROM einmal.queue_aside)";
        until_async("the queues to drain", TIMEOUT, async || self.number(waiting).await == 0).await;
    }

    async fn remove(self) {
        let sql = format!("DROP DATABASE {} WITH (FORCE)", self.name);
        sqlx::raw_sql(&sql).execute(&self.server).await.unwrap();
    }
}

#[tokio::test]
async fn last_step_runs_once_and_only_after_the_part_that_failed() {
    static IS_MAIL_UP: AtomicBool = AtomicBool::new(false);
    static MAIL_CALLS: AtomicUsize = AtomicUsize::new(0);
    static CRM_CALLS: AtomicUsize = AtomicUsize::new(0);
    /// Whether the mail vendor had recovered, for each run of the last step.
    static LAST_STEPS: Mutex<Vec<bool>> = Mutex::new(Vec::new());

    async fn call_crm() -> anyhow::Result<()> {
        CRM_CALLS.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }
    async fn call_mail() -> anyhow::Result<()> {
        MAIL_CALLS.fetch_add(1, Ordering::SeqCst);
        anyhow::ensure!(IS_MAIL_UP.load(Ordering::SeqCst), "the vendor is unavailable");
        Ok(())
    }
    async fn confirm() {
        LAST_STEPS.lock().unwrap().push(IS_MAIL_UP.load(Ordering::SeqCst));
    }

    let Some(database) = Database::create("last_step_runs_once").await else { return };
    database.execute("CREATE TABLE public.deletions (id text PRIMARY KEY, parts_left bigint NOT NULL)").await;
    let store = store::inbox(database.pool.clone()).await.unwrap();
    let [requests, crm, mail, last_step] = ["requests", "crm", "mail", "confirm"]
        .map(|name| Jobs::builder(store.clone(), name).build().unwrap());
    for id in ["request", "repeated request"] {
        let _ = requests.enqueue(Job::json(id, "deletion-7").unwrap()).await.unwrap();
    }
    let service = Service::builder(store)
        .consume(&requests, handler(start_deletion).with_state(vec![crm.clone(), mail.clone()]))
        .consume(&crm, handler(count_part).prepare(call_crm).with_state(last_step.clone()))
        .consume(&mail, handler(count_part).prepare(call_mail).with_state(last_step.clone()))
        .consume(&last_step, handler(confirm));
    let running = Running::start(service);

    let parts_left = async || database.number("SELECT parts_left FROM deletions").await;
    until("a retry of the failing part", || MAIL_CALLS.load(Ordering::SeqCst) >= 2).await;
    until_async("the other part", TIMEOUT, async || parts_left().await == 1).await;
    assert!(LAST_STEPS.lock().unwrap().is_empty());

    IS_MAIL_UP.store(true, Ordering::SeqCst);
    until("the last step", || !LAST_STEPS.lock().unwrap().is_empty()).await;
    database.until_no_job_waits().await;
    running.stop().await.unwrap();
    assert_eq!(*LAST_STEPS.lock().unwrap(), [true]);
    assert_eq!(CRM_CALLS.load(Ordering::SeqCst), 1);
    assert_eq!(parts_left().await, 0);
    database.remove().await;
}

#[tokio::test]
async fn chain_resumes_at_the_chunk_that_failed_after_a_restart() {
    static FAILURES: AtomicUsize = AtomicUsize::new(0);

    let Some(database) = Database::create("chain_resumes").await else { return };
    // `contacts` has no unique key, so a chunk that is copied twice shows in its count.
    let schema = "CREATE TABLE public.uploaded_lines (upload text, line bigint, email text);
        INSERT INTO public.uploaded_lines SELECT 'a', line, line || '@example.com' FROM generate_series(1, 2500) line;
        CREATE TABLE public.contacts (line bigint CONSTRAINT fault CHECK (line <> 1500), email text)";
    database.execute(schema).await;
    let store = store::inbox(database.pool.clone()).await.unwrap();
    let imports = Jobs::builder(store.clone(), "imports").build().unwrap();
    let start = || {
        let import = handler(import_chunk).with_state(imports.clone()).classify(|_| {
            FAILURES.fetch_add(1, Ordering::SeqCst);
            None
        });
        Running::start(Service::builder(store.clone()).consume(&imports, import))
    };
    let first = Chunk { upload: "a".to_owned(), after_line: 0 };
    let _ = imports.enqueue(Job::json("a/0", &first).unwrap()).await.unwrap();

    let running = start();
    until("the second chunk to fail", || FAILURES.load(Ordering::SeqCst) > 0).await;
    running.stop().await.unwrap();
    let rows = async || database.number("SELECT count(*) FROM contacts").await;
    assert_eq!(rows().await, 1000);

    database.execute("ALTER TABLE contacts DROP CONSTRAINT fault").await;
    let running = start();
    until_async("the remaining chunks", TIMEOUT, async || rows().await >= 2500).await;
    database.until_no_job_waits().await;
    running.stop().await.unwrap();
    assert_eq!(rows().await, 2500);
    assert_eq!(database.number("SELECT count(DISTINCT line) FROM contacts").await, 2500);
    database.remove().await;
}
