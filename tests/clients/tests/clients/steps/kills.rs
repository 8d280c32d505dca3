//! Kills a process that has its store on sled and its rows in another database, and redelivers all of its messages.

use std::process::{Child, Command, Stdio};
use std::sync::Arc;

use einmal::Run;
use einmal_app::testing::{Harness, Outcome};
use einmal_app::{Json, Message, Sender, SledStore, State, Steps, handler, store};
use einmal_services::short_or_long;
use einmal_services::wait::until_async;
use einmal_test_support::service::TIMEOUT;
use futures_util::{StreamExt, stream};

use super::pools::{self, Pool};
use super::{Kind, Rig};

const ARGUMENTS: &str = "EINMAL_STEP_KILLS";
const MESSAGES_PER_KILL: i64 = 40;

async fn book(
    Json(payment): Json<i64>,
    State(pool): State<Arc<dyn Pool>>,
    steps: Steps,
    out: Sender,
) -> anyhow::Result<()> {
    pool.step(&steps, &[format!("INSERT INTO ledger VALUES ({payment})")], &Default::default()).await?;
    out.send(Message::to("receipts").json(&payment)?)?;
    Ok(())
}

async fn deliver_all(folder: &str, pool: Arc<dyn Pool>, count: i64) -> Harness<SledStore, impl Run> {
    let store = store::sled(folder).await.unwrap();
    let test = Harness::with_store(store, handler(book).with_state(pool)).destination("receipts");
    let settle = async |payment: i64| {
        let is_settled = async || {
            matches!(
                test.deliver(&payment.to_string(), &payment).await,
                Outcome::Handled | Outcome::Duplicate
            )
        };
        until_async("the payment to be settled", TIMEOUT, is_settled).await;
    };
    // The window is ordered, so that no message is in flight at every kill and ends as a crash loop.
    stream::iter(0..count).map(|payment| Box::pin(settle(payment))).buffered(8).count().await;
    test
}

#[tokio::test]
#[ignore = "the body of a child process"]
async fn child() {
    let Ok(arguments) = std::env::var(ARGUMENTS) else { return };
    let (folder, version, url, count): (String, u8, String, i64) = serde_json::from_str(&arguments).unwrap();
    drop(deliver_all(&folder, pools::connect(version, &url, 8), count).await);
}

struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = (self.0.kill(), self.0.wait());
    }
}

pub(super) async fn kills_lose_and_double_nothing(rig: &Rig) {
    if rig.kind == Kind::Sqlite {
        rig.pool.execute("PRAGMA journal_mode = WAL").await;
    }
    let (directory, kills) = (tempfile::tempdir().unwrap(), short_or_long(1, 30));
    let (folder, mut count) = (directory.path().to_str().unwrap(), 0);
    for _ in 0..kills {
        let target = rig.pool.rows().await + MESSAGES_PER_KILL;
        count = target + 2 * MESSAGES_PER_KILL;
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--ignored", "--exact", "steps::kills::child", "--nocapture"]).stdout(Stdio::null());
        command.env(ARGUMENTS, serde_json::to_string(&(folder, rig.version, &rig.url, count)).unwrap());
        let _child = KillOnDrop(command.spawn().unwrap());
        let progress = async { while rig.pool.rows().await < target {} };
        tokio::time::timeout(TIMEOUT, progress).await.unwrap();
    }
    let mut sent = deliver_all(folder, Arc::clone(&rig.pool), count).await.sent::<i64>("receipts").await;
    sent.sort_unstable();
    assert_eq!(sent, Vec::from_iter(0..count));
    assert_eq!(rig.pool.rows().await, count);
    assert_eq!(rig.pool.number("SELECT count(DISTINCT payment) FROM ledger").await, count);
}
