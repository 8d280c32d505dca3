//! On each durable store, a handler ends its process again and again. Only a crash without a new step counts.

use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use einmal::claim::{Claim, Phase, Rules, Stage};
use einmal::{
    Context, DedupKey, DedupStore, DedupStoreExt, Delivery, Disposition, Failure, Idempotent, Policy,
    Position, Scope, Settings, SledConfig, SledStore,
};
use einmal_services::wait::until_async;
use einmal_testkit::MemoryDeadLetters;
use einmal_tests::crash_loop::wait_for_exit;
use einmal_tests::running::WAIT_TIMEOUT;
use tokio_util::sync::CancellationToken;

use crate::job_pool::{on_postgres, on_redis, open};

/// The environment variable that passes the server and the number of steps to a child process, as JSON.
const CHILD_ENV: &str = "EINMAL_CRASHING_IMPORT";
/// The exit code of a child whose handler has run.
const CRASHED: i32 = 42;

/// The store's name and the address of its server, or `None` for sled.
type Server = Option<(String, String)>;

async fn crash_after(steps: u32, store: Arc<dyn DedupStore>, context: Context) -> Result<(), Failure> {
    for step in 0..steps {
        context.steps().run(&step.to_string(), |_| std::future::ready(Ok::<_, Failure>(()))).await?;
    }
    shorten_lease(&store, context.key()).await;
    std::process::exit(CRASHED)
}

/// Spares the next process the wait for this one's lease.
async fn shorten_lease(store: &Arc<dyn DedupStore>, key: &DedupKey) {
    let record = store.get(key).await.unwrap().unwrap();
    let Phase::InProgress { token, alone, .. } = record.phase else { panic!("{record:?}") };
    let claim = Claim {
        key: key.clone(),
        token,
        fence: record.fence,
        generation: record.generation,
        stage: Stage::Run,
        counters: record.counters,
        interrupted: record.counters.interruptions > 0,
        alone,
        first_at: record.first_at,
        rules: Rules { lease: Duration::from_millis(10), ..Policy::default().rules() },
    };
    let _ = store.renew(&claim).await.unwrap();
}

/// The body of a child process, which succeeds only if the message is dead-lettered as a crash loop.
#[tokio::test]
#[ignore = "not a test: other tests start it as a child process"]
async fn child_import() {
    let Ok(setup) = std::env::var(CHILD_ENV) else { return };
    let (server, steps): (Server, u32) = serde_json::from_str(&setup).unwrap();
    let store: Arc<dyn DedupStore> = match server {
        Some((name, address)) => open(&name, &address).await,
        None => Arc::new(SledStore::open(SledConfig::new("store").unwrap()).await.unwrap()),
    };
    let shared = Arc::clone(&store);
    let handler = move |context: Context| crash_after(steps, Arc::clone(&shared), context);
    let dead_letters = MemoryDeadLetters::new();
    let policy = Policy::builder().max_crashes(1).build().unwrap();
    let settings =
        Settings::new(Scope::new("imports").unwrap()).policy(policy).dead_letters(dead_letters.clone());
    let idempotent = Idempotent::new(store, handler, settings).unwrap();
    let delivery = Delivery::new(Position::in_queue("imports"), Some("file".into()))
        .with_headers(vec![("message-id".into(), Some("import".into()))]);
    until_async("the message's end", WAIT_TIMEOUT, async || {
        matches!(idempotent.process(&delivery, &CancellationToken::new()).await, Disposition::Settle(_))
    })
    .await;
    assert_eq!(dead_letters.published()[0].reason.code(), "crash_loop");
}

fn check_crashes(server: &Server) {
    let folder = tempfile::tempdir().unwrap();
    // Two interruptions lead to isolation. The first crash there follows a new step, and the second does not.
    for (attempt, (steps, code)) in
        (1..).zip([(0, CRASHED), (0, CRASHED), (1, CRASHED), (1, CRASHED), (2, 0)])
    {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--ignored", "--exact", "progress::child_import", "--nocapture"]);
        command.env(CHILD_ENV, serde_json::to_string(&(server, steps)).unwrap());
        let mut child = command.current_dir(folder.path()).stdout(Stdio::null()).spawn().unwrap();
        assert_eq!(wait_for_exit(&mut child).unwrap().code(), Some(code), "attempt {attempt}");
    }
}

#[test]
fn crash_after_a_new_step_is_excused_on_sled() {
    check_crashes(&None);
}

#[tokio::test(flavor = "multi_thread")]
async fn crash_after_a_new_step_is_excused_on_postgres() {
    on_postgres(async |store| check_crashes(&Some((store.name.clone(), store.address.clone())))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn crash_after_a_new_step_is_excused_on_redis() {
    on_redis(async |store| check_crashes(&Some((store.name.clone(), store.address.clone())))).await;
}
