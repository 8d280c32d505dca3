//! The code that runs in a `Deployment`'s child processes.
//!
//! A child performs one task: `fail N` creates N dead letters, `work` runs a worker until it is killed, and `effects`
//! writes the committed effects to a file.

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use einmal::store::embedded::{EmbeddedConfig, EmbeddedStore, EmbeddedTx, Engine};
use einmal::store::fjall::Fjall;
use einmal::store::sled::Sled;
use einmal::worker::{Lanes, Worker, WorkerConfig};
use einmal::{
    Context, DedupKey, DedupStore, Delivery, Failure, Idempotent, MessageId, Policy, Position, Reply, Scope,
    Settings, TransactionalStore, TxHandler,
};
use einmal_postgres::{PostgresConfig, PostgresStore, PostgresTx};
use einmal_redis::{RedisConfig, RedisStore};
use einmal_testkit::{Settlement, manual_source};
use futures_util::StreamExt;
use tokio_util::sync::CancellationToken;

use super::{SCOPE, id};

/// The environment variable that configures a child: the store's kind, its address, the folder and the task, one per
/// line.
pub(super) const TASK_VARIABLE: &str = "EINMAL_TEST_WORKER";

/// In a child process, performs the task and exits. In any other process, returns immediately.
pub(super) fn run_if_child_process() {
    let Ok(task_spec) = std::env::var(TASK_VARIABLE) else { return };
    let [kind, address, folder, task] = task_spec.lines().collect::<Vec<_>>()[..] else {
        panic!("{task_spec}")
    };
    let folder = Path::new(folder);
    let handler =
        FixedHandler(Arc::new(File::options().create(true).append(true).open(folder.join("runs")).unwrap()));
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        match kind {
            "Sled" => embedded::<Sled>(address, folder, task, handler).await,
            "Fjall" => embedded::<Fjall>(address, folder, task, handler).await,
            "Postgres" => postgres(address, folder, task, handler).await,
            _ => {
                let store = RedisStore::connect(RedisConfig::new(address).unwrap()).await.unwrap();
                let handler = move |context: Context| std::future::ready(handler.log_run(&context).map(drop));
                let fixed = Idempotent::new(store.clone(), handler, settings()).unwrap();
                run_task(store, Worker::new(&fixed, config(task)).unwrap(), folder, task).await;
            }
        }
    });
    std::process::exit(0);
}

async fn embedded<E: Engine>(address: &str, folder: &Path, task: &str, handler: FixedHandler) {
    let store = EmbeddedStore::<E>::open(EmbeddedConfig::new(address).unwrap()).await.unwrap();
    if task == "effects" {
        let (view, mut after, mut lines) = (store.view("effects").unwrap(), None::<bytes::Bytes>, Vec::new());
        while let page @ [.., (last, _)] = &view.scan(after.as_deref(), 10_000).unwrap()[..] {
            page.iter().for_each(|(_, id)| lines.extend([&id[..], b"\n"].concat()));
            after = Some(last.clone());
        }
        return std::fs::write(folder.join("effects"), lines).unwrap();
    }
    in_tx(store.clone(), folder, task, handler).await;
    store.close().await.unwrap();
}

async fn postgres(address: &str, folder: &Path, task: &str, handler: FixedHandler) {
    einmal_postgres::migrate(&PostgresConfig::new(address).unwrap()).await.unwrap();
    let (client, connection) = tokio_postgres::connect(address, tokio_postgres::NoTls).await.unwrap();
    tokio::spawn(connection);
    client.batch_execute("CREATE TABLE IF NOT EXISTS effects (id text)").await.unwrap();
    if task == "effects" {
        let rows = client.query("SELECT id || e'\\n' FROM effects", &[]).await.unwrap();
        let lines: String = rows.iter().map(|row| row.get::<_, &str>(0)).collect();
        return std::fs::write(folder.join("effects"), lines).unwrap();
    }
    in_tx(
        PostgresStore::connect(PostgresConfig::new(address).unwrap()).await.unwrap(),
        folder,
        task,
        handler,
    )
    .await;
}

async fn in_tx<S: TransactionalStore + Clone>(store: S, folder: &Path, task: &str, handler: FixedHandler)
where
    FixedHandler: TxHandler<S>,
{
    let fixed = Idempotent::in_tx(store.clone(), handler, settings()).unwrap();
    run_task(store, Worker::new(&fixed, config(task)).unwrap(), folder, task).await;
}

fn settings() -> Settings {
    let policy = Policy::builder().lease(Duration::from_secs(6)).build().unwrap();
    Settings::new(Scope::new(SCOPE).unwrap()).policy(policy).store_dead_letters()
}

fn config(task: &str) -> WorkerConfig {
    WorkerConfig {
        lanes: if task == "work" { Lanes::Partition } else { Lanes::None },
        ..WorkerConfig::default()
    }
}

fn delivery(offset: usize, id: &str) -> Delivery {
    Delivery::new(
        Position::in_log("orders", 0, offset.try_into().unwrap()),
        Some(format!("{{\"id\":\"{id}\"}}").into()),
    )
    .with_headers(vec![("message-id".into(), Some(id.to_owned().into()))])
}

async fn run_task(store: impl DedupStore + Clone, fixed: Worker, folder: &Path, task: &str) {
    let Some(count) = task.strip_prefix("fail ").map(|count| count.parse().unwrap()) else {
        let (mut controller, source) = manual_source();
        std::fs::write(folder.join(format!("ready-{}", std::process::id())), "").unwrap();
        let broker = async {
            for offset in 0..usize::MAX {
                controller
                    .push(delivery(offset, &format!("new-{}-{offset}", std::process::id())))
                    .wait()
                    .await;
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::select! {
            ended = fixed.run(source, CancellationToken::new()) => panic!("{ended:?}"),
            () = broker => return,
        }
    };
    let buggy = |context: Context| async move {
        Err::<(), _>(Failure::reject(format!("no tax rate for {}", context.key().id().as_str())))
    };
    let buggy = Idempotent::new(store.clone(), buggy, settings()).unwrap();
    deliver(&Worker::new(&buggy, config(task)).unwrap(), 0..count).await;

    let force = |number| {
        let (store, key) =
            (&store, DedupKey::new(Scope::new(SCOPE).unwrap(), MessageId::new(id(number)).unwrap()));
        async move { store.force(&key, Duration::from_secs(3600)).await.map(drop).unwrap() }
    };
    futures_util::stream::iter((0..count).step_by(2)).for_each_concurrent(32, force).await;
    deliver(&fixed, (0..count).step_by(2)).await;
}

async fn deliver(worker: &Worker, numbers: impl Iterator<Item = usize>) {
    let (mut controller, source) = manual_source();
    numbers.for_each(|number| drop(controller.push(delivery(number, &id(number)))));
    controller.end();
    worker.run(source, CancellationToken::new()).await.unwrap();
    assert!(controller.wait_all().await.iter().all(|settlement| *settlement == Settlement::Settled));
}

/// The handler without the bug. It logs each run of a dead-lettered message to a file, and writes its effect in the
/// transaction.
#[derive(Clone)]
struct FixedHandler(Arc<File>);

impl FixedHandler {
    /// Logs the run and returns the message ID. Returns `None` for the new messages that only provide background
    /// traffic.
    fn log_run<'a>(&self, context: &'a Context) -> Result<Option<&'a str>, Failure> {
        let id = context.key().id().as_str();
        if context.json::<serde_json::Value>()?["id"] != id {
            return Err(Failure::reject("the payload belongs to another message"));
        }
        let id = Some(id).filter(|id| !id.starts_with("new-"));
        if let Some(id) = id {
            (&*self.0).write_all(format!("{id} {}\n", context.interrupted()).as_bytes()).unwrap();
        }
        Ok(id)
    }
}

#[async_trait]
impl<E: Engine> TxHandler<EmbeddedStore<E>> for FixedHandler {
    async fn handle(&self, context: Context, tx: &mut EmbeddedTx) -> Result<Reply, Failure> {
        if let Some(id) = self.log_run(&context)? {
            tx.append("effects", id.to_owned())?;
        }
        Ok(Reply::none())
    }
}

#[async_trait]
impl TxHandler<PostgresStore> for FixedHandler {
    async fn handle(&self, context: Context, tx: &mut PostgresTx) -> Result<Reply, Failure> {
        if let Some(id) = self.log_run(&context)? {
            tx.execute("INSERT INTO effects VALUES ($1)", &[&id]).await?;
        }
        Ok(Reply::none())
    }
}
