//! The database of a cell, and the faults that a scenario can cause in it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};

use einmal_services::postgres::Cluster;
use einmal_services::proxy::{Action, Direction, Hook, Proxy};
use einmal_services::wait::until_async;
use einmal_services::{Url, mariadb, server_folder, skip};
use einmal_test_support::service::TIMEOUT;
use tempfile::TempDir;

use crate::inbox;
use crate::steps::pools::{self, Pool};
use crate::steps::rig::{Kind, create_tables};

/// Unless a commit raises the level, it stays in the server's memory for ten seconds.
const RELAXED: [&str; 2] = ["synchronous_commit=off", "wal_writer_delay=10s"];

/// Which server a cell needs. MySQL has no shared one, so each of its cells starts its own.
#[derive(Clone, Copy)]
pub(super) enum Server {
    Shared,
    /// A server that the cell may kill. PostgreSQL's has asynchronous commits.
    Dedicated,
}

enum Backend {
    File,
    MySql(Box<mariadb::Server>),
    SharedPostgres(Box<inbox::Database>),
    DedicatedPostgres(Cluster),
}

pub(super) struct Database {
    /// The address for the service, which leads through the proxy if there is a server.
    pub(super) url: String,
    /// How many of the next commits lose their reply. Only those that have written to the ledger count.
    pub(super) replies_to_lose: Arc<AtomicUsize>,
    /// Connections that bypass the proxy.
    observer: Arc<dyn Pool>,
    proxy: Option<Proxy>,
    backend: Backend,
    _folder: TempDir,
}

impl Database {
    /// Returns `None` if the test is skipped.
    pub(super) async fn create(kind: Kind, server: Server) -> Option<Self> {
        let folder = server_folder().unwrap();
        let (direct, backend) = match (kind, server) {
            (Kind::Sqlite, _) => {
                (format!("sqlite://{}/app?mode=rwc", folder.path().display()), Backend::File)
            }
            (Kind::MySql, _) => {
                let server = mariadb::Server::start(&mariadb::program_or_skip()?).unwrap();
                (server.address(), Backend::MySql(Box::new(server)))
            }
            (Kind::Postgres, Server::Shared) => {
                let database = inbox::Database::create().await?;
                sqlx::query("DROP TABLE ledger").execute(&database.observer).await.unwrap();
                (database.url.clone(), Backend::SharedPostgres(Box::new(database)))
            }
            (Kind::Postgres, Server::Dedicated) => {
                let Some(cluster) = Cluster::make(folder.path()).unwrap() else {
                    let advice = ": this test starts its own server, so install the server binaries";
                    skip(std::thread::current().name().unwrap_or("incidents"), "postgres", advice);
                    return None;
                };
                cluster.start(&RELAXED).unwrap();
                (cluster.address(), Backend::DedicatedPostgres(cluster))
            }
        };
        // SQLite's settings and locks belong to one connection.
        let observer = pools::connect(8, &direct, if kind == Kind::Sqlite { 1 } else { 2 });
        create_tables(&*observer).await;
        match (&backend, server) {
            (Backend::File, _) => {
                observer.execute("PRAGMA journal_mode = WAL; PRAGMA busy_timeout = 60000").await
            }
            // A new server can't recover from a crash until it has written its first pages.
            (Backend::MySql(_), Server::Dedicated) => {
                observer.execute("SET GLOBAL innodb_max_dirty_pages_pct = 0").await;
                let dirty = "SELECT CAST(variable_value AS SIGNED) FROM information_schema.global_status \
                    WHERE variable_name = 'INNODB_BUFFER_POOL_PAGES_DIRTY'";
                until_async("the pages to be written", TIMEOUT, async || observer.number(dirty).await == 0)
                    .await;
                observer.execute("SET GLOBAL innodb_max_dirty_pages_pct = DEFAULT").await;
            }
            (Backend::DedicatedPostgres(_), _) => observer.execute("CHECKPOINT").await,
            _ => {}
        }

        let (replies_to_lose, mut proxy, mut url) = (Arc::<AtomicUsize>::default(), None, direct);
        if kind != Kind::Sqlite {
            let Url { host, port, .. } = Url::parse(&url).unwrap();
            let (upstream, remaining) = (format!("{host}:{}", port.unwrap()), Arc::clone(&replies_to_lose));
            let hook = move |_| LosesReplies {
                kind,
                remaining: Arc::clone(&remaining),
                has_booked: false.into(),
                loses_reply: false.into(),
            };
            let proxy = proxy.insert(Proxy::start_with_hook(&upstream, hook).await.unwrap());
            url = url.replace(&upstream, &proxy.address().to_string());
        }
        Some(Self { url, replies_to_lose, observer, proxy, backend, _folder: folder })
    }

    pub(super) fn kind(&self) -> Kind {
        match self.backend {
            Backend::File => Kind::Sqlite,
            Backend::MySql(_) => Kind::MySql,
            Backend::SharedPostgres(_) | Backend::DedicatedPostgres(_) => Kind::Postgres,
        }
    }

    pub(super) fn is_shared(&self) -> bool {
        matches!(self.backend, Backend::SharedPostgres(_))
    }

    pub(super) fn proxy(&self) -> &Proxy {
        self.proxy.as_ref().unwrap()
    }

    pub(super) async fn execute(&self, sql: &str) {
        self.observer.execute(sql).await;
    }

    /// Changes a setting of the running server.
    pub(super) async fn configure(&self, sql: &str) {
        assert!(!self.is_shared());
        self.execute(sql).await;
        if self.kind() == Kind::Postgres {
            self.execute("SELECT pg_reload_conf()").await;
        }
    }

    /// Waits until the query `count` is positive.
    pub(super) async fn until_any(&self, description: &str, count: &'static str) {
        until_async(description, TIMEOUT, async || self.observer.number(count).await > 0).await;
    }

    pub(super) async fn payments(&self, tenant: Option<&str>) -> Vec<i32> {
        let schema = tenant.map(|tenant| format!("{tenant}.")).unwrap_or_default();
        self.observer.numbers(&format!("SELECT payment FROM {schema}ledger")).await
    }

    pub(super) fn kill(&mut self) {
        match &mut self.backend {
            Backend::MySql(server) => server.kill(),
            Backend::DedicatedPostgres(cluster) => cluster.kill().unwrap(),
            _ => panic!("the cell has no server of its own"),
        }
    }

    pub(super) fn restart(&mut self) {
        match &mut self.backend {
            Backend::MySql(server) => server.restart().unwrap(),
            Backend::DedicatedPostgres(cluster) => cluster.start(&RELAXED).unwrap(),
            _ => panic!("the cell has no server of its own"),
        }
    }

    pub(super) async fn remove(self) {
        if let Backend::SharedPostgres(database) = self.backend {
            database.remove().await;
        }
    }
}

/// Closes a connection instead of forwarding the reply to the `COMMIT` of a handler's transaction.
struct LosesReplies {
    kind: Kind,
    remaining: Arc<AtomicUsize>,
    has_booked: AtomicBool,
    loses_reply: AtomicBool,
}

impl Hook for LosesReplies {
    async fn on_frame(&self, direction: Direction, frame: &mut Vec<u8>) -> Action {
        let contains = |text: &str| frame.windows(text.len()).any(|window| window == text.as_bytes());
        if direction == Direction::ToClient {
            // PostgreSQL may first reply to statements that were pipelined before the commit.
            let is_lost = self.loses_reply.load(SeqCst) && (self.kind == Kind::MySql || contains("COMMIT"));
            return if is_lost { Action::Close } else { Action::Forward };
        }
        if contains("INSERT INTO ledger") {
            self.has_booked.store(true, SeqCst);
        } else if contains("COMMIT") && self.has_booked.swap(false, SeqCst) {
            let taken = self.remaining.try_update(SeqCst, SeqCst, |remaining| remaining.checked_sub(1));
            self.loses_reply.fetch_or(taken.is_ok(), SeqCst);
        }
        Action::Forward
    }
}
