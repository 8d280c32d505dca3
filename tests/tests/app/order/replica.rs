//! A service on a runtime of its own, which a test can stop, kill, or cut off from its database.

use std::sync::Arc;
use std::thread::JoinHandle;

use einmal::MemoryStore;
use einmal_app::{CancellationToken, Service, store};
use einmal_services::postgres::Cluster;
use einmal_services::proxy::Proxy;
use einmal_services::server_folder;
use einmal_test_support::logs::Logs;
use tracing::Level;

use super::rig::Store;
use crate::common::until;

pub(super) struct Database {
    server: Cluster,
    _folder: tempfile::TempDir,
}

impl Database {
    pub(super) async fn start() -> Option<Self> {
        let folder = server_folder().unwrap();
        let server = Cluster::make(folder.path()).unwrap()?;
        server.start(&[]).unwrap();
        let database = Self { server, _folder: folder };
        database.store().await;
        Some(database)
    }

    pub(super) async fn store(&self) -> Store {
        Arc::new(store::postgres(self.server.address()).await.unwrap())
    }
}

pub(super) struct Replica {
    /// The replica's link to the database.
    pub(super) link: Option<Proxy>,
    pub(super) logs: Logs,
    shutdown: CancellationToken,
    kill: CancellationToken,
    thread: JoinHandle<()>,
}

impl Replica {
    /// Without a `database`, the replica has an empty store in memory.
    pub(super) async fn start(
        database: Option<&Database>,
        service: impl FnOnce(Store) -> Service<Store> + Send + 'static,
    ) -> Self {
        let (mut link, mut address) = (None, None);
        if let Some(Database { server, .. }) = database {
            let proxy = Proxy::start(format!("127.0.0.1:{}", server.port())).await.unwrap();
            address = Some(
                server
                    .address()
                    .replace(&format!(":{}", server.port()), &format!(":{}", proxy.address().port())),
            );
            link = Some(proxy);
        }
        let (logs, shutdown, kill) = (Logs::default(), CancellationToken::new(), CancellationToken::new());
        let (subscriber, stopped, killed) = (logs.subscriber(Level::INFO), shutdown.clone(), kill.clone());
        let thread = std::thread::spawn(move || {
            let _logging = tracing::dispatcher::set_default(&subscriber);
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            let task = runtime.spawn(async move {
                let store: Store = match address {
                    Some(address) => Arc::new(store::postgres(address).await.unwrap()),
                    None => Arc::new(MemoryStore::default()),
                };
                service(store).run_until(stopped.cancelled_owned()).await.unwrap();
            });
            runtime.block_on(killed.run_until_cancelled(task)).transpose().unwrap();
        });
        Self { link, logs, shutdown, kill, thread }
    }

    pub(super) async fn until_logged(&self, texts: &[&str]) {
        until(&format!("one of {texts:?}"), || texts.iter().any(|text| self.logs.count(&[text]) > 0)).await;
    }

    pub(super) async fn stop(self) -> Logs {
        self.shutdown.cancel();
        self.ended().await
    }

    /// Drops all tasks, so that the replica neither settles its messages nor releases its leases.
    pub(super) async fn kill(self) {
        self.kill.cancel();
        self.ended().await;
    }

    async fn ended(self) -> Logs {
        until("the replica's end", || self.thread.is_finished()).await;
        self.thread.join().unwrap();
        self.logs
    }
}
