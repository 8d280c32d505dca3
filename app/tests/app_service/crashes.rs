//! The crash test: typically wrong handlers fail it, and their corrections pass.

use std::collections::{BTreeMap, HashSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Result, ensure};
use einmal_app::testing::{CrashTest, Harness, mock_call};
use einmal_app::{
    Context, Delivery, Failure, MemoryStore, Message, Position, Prepared, Recovered, Reply, ResultExt,
    SledTx, State, handler,
};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::task::yield_now;

/// Another service, which survives the crash.
#[derive(Clone, Default)]
struct Provider {
    effects: Arc<Mutex<Vec<&'static str>>>,
    requests: Arc<Mutex<BTreeMap<String, u64>>>,
}

impl Provider {
    fn effects(&self) -> Vec<&'static str> {
        self.effects.lock().unwrap().clone()
    }

    fn has(&self, effect: &'static str) -> bool {
        self.effects().contains(&effect)
    }

    fn apply(&self, effect: &'static str) {
        self.effects.lock().unwrap().push(effect);
    }

    fn apply_once(&self, effect: &'static str) -> bool {
        (!self.has(effect)).then(|| self.apply(effect)).is_some()
    }

    async fn call(&self, effect: &'static str) -> Result<()> {
        Ok(mock_call(effect, async { self.apply(effect) }).await?)
    }

    async fn call_with_key(&self, effect: &'static str, key: &str, parameter: u64) -> Result<()> {
        let apply = || {
            self.apply(effect);
            parameter
        };
        let call = async { *self.requests.lock().unwrap().entry(key.to_owned()).or_insert_with(apply) };
        ensure!(mock_call(effect, call).await? == parameter, "the key was used with other parameters");
        Ok(())
    }
}

/// Stands for a random number or the current time.
fn unique() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

type Test = CrashTest<'static, Vec<&'static str>>;
/// Boxed, so that most tests share one handler type.
type Body = Arc<dyn Fn(Context, Provider) -> BoxFuture<'static, Result<()>> + Send + Sync>;

fn test<F: Future<Output = Result<()>> + Send + 'static>(
    body: impl Fn(Context, Provider) -> F + Send + Sync + 'static,
) -> Test {
    test_boxed(Arc::new(move |context, provider| body(context, provider).boxed()))
}

fn test_boxed(body: Body) -> Test {
    async fn run(context: Context, State((body, provider)): State<(Body, Provider)>) -> Result<()> {
        body(context, provider).await
    }
    Harness::crash_test(
        async || Provider::default(),
        move |provider| Harness::new(handler(run).with_state((body.clone(), provider.clone()))),
        async |provider, _| provider.effects(),
    )
}

/// Checks the failure, and that its point fails in the same way when it runs alone.
async fn fails(test: Test, point: &str, text: &str) {
    let error = test.check("a", &1).await.unwrap_err();
    assert!(error.point() == Some(point) && error.to_string().contains(text), "{error}");
    assert_eq!(test.only(point).check("a", &1).await.unwrap_err().to_string(), error.to_string());
}

async fn passes(test: Test, effects: &[&str]) -> Vec<String> {
    let report = test.check("a", &1).await.unwrap();
    assert_eq!(report.effects, effects);
    report.points
}

async fn is_unusable(test: Test, text: &str) {
    let error = test.check("a", &1).await.unwrap_err();
    assert!(error.point().is_none() && error.to_string().contains(text), "{error}");
}

const TWICE: &str = "clean run: [\"charge\"]\n   this run: [\"charge\", \"charge\"]";
const AFTER_CHARGE: &str = "crash after the call `charge`";

async fn charge_with_key(context: Context, bank: Provider) -> Result<()> {
    bank.call_with_key("charge", &context.downstream_key("charge", 32)?, 0).await
}

#[tokio::test(start_paused = true)]
async fn whole_delivery_reaches_the_handler_and_is_checked() {
    let delivery = Delivery::new(Position::in_log("payments", 0, 7), Some("not JSON".into()))
        .with_headers(vec![("message-id".into(), Some("a".into()))]);
    let with_key = test(async |context, bank| {
        ensure!(&**context.delivery().position().source() == "payments" && context.payload() == b"not JSON");
        charge_with_key(context, bank).await
    });
    assert_eq!(with_key.check_delivery(&delivery).await.unwrap().effects, ["charge"]);
    let error = test(async |_, bank| bank.call("charge").await).check_delivery(&delivery).await.unwrap_err();
    assert_eq!(error.point(), Some(AFTER_CHARGE));
}

#[tokio::test(start_paused = true)]
async fn call_needs_a_key_that_is_the_same_on_every_attempt() {
    fails(test(async |_, bank| bank.call("charge").await), AFTER_CHARGE, TWICE).await;
    let random_key = test(async |_, bank| bank.call_with_key("charge", &unique().to_string(), 0).await);
    fails(random_key, AFTER_CHARGE, TWICE).await;
    passes(test(charge_with_key), &["charge"]).await;
}

#[tokio::test(start_paused = true)]
async fn effect_without_a_suspension_repeats_unless_recover_finds_it() {
    async fn charge(State(bank): State<Provider>) {
        bank.apply("charge");
    }
    let test = |recovers: bool| {
        let start = move |bank: &Provider| {
            let (harness, bank) = (Harness::new(handler(charge).with_state(bank.clone())), bank.clone());
            let recover = move |context: Context| {
                assert!(context.interrupted() && bank.has("charge"));
                async { Ok(Recovered::Done(Reply::none())) }
            };
            harness.settings(|settings| if recovers { settings.recover(recover) } else { settings })
        };
        Harness::crash_test(async || Provider::default(), start, async |bank, _| bank.effects())
    };
    fails(test(false), "crash before the commit", TWICE).await;
    passes(test(true), &["charge"]).await;
}

#[tokio::test(start_paused = true)]
async fn deduplication_in_memory_does_not_survive() {
    type Seen = Arc<Mutex<HashSet<String>>>;
    async fn charge(context: Context, State((bank, seen)): State<(Provider, Seen)>) {
        if seen.lock().unwrap().insert(context.key().to_string()) {
            bank.apply("charge");
        }
    }
    let test = |is_durable: bool| {
        Harness::crash_test(
            async || (Provider::default(), Seen::default()),
            move |(bank, table)| {
                let seen = if is_durable { table.clone() } else { Seen::default() };
                Harness::new(handler(charge).with_state((bank.clone(), seen)))
            },
            async |(bank, _), _| bank.effects(),
        )
    };
    fails(test(false), "crash before the commit", TWICE).await;
    passes(test(true), &["charge"]).await;
}

#[tokio::test(start_paused = true)]
async fn marking_work_as_done_first_loses_it() {
    let wrong = test(async |_, bank| {
        if bank.apply_once("mark") {
            yield_now().await;
            bank.apply_once("charge");
        }
        Ok(())
    });
    fails(wrong, "crash at suspension 1", "this run: [\"mark\"]").await;
    let right = test(async |_, bank| {
        bank.apply_once("charge");
        yield_now().await;
        bank.apply_once("mark");
        Ok(())
    });
    passes(right, &["charge", "mark"]).await;
}

#[tokio::test(start_paused = true)]
async fn checking_only_after_an_interruption_misses_a_lost_response() {
    async fn charge(checks: bool, bank: Provider) -> Result<()> {
        if checks && bank.has("charge") { Ok(()) } else { Ok(bank.call("charge").await.unavailable()?) }
    }
    let wrong = test(|context, bank| charge(context.interrupted(), bank));
    fails(wrong, "lost response to the call `charge`", TWICE).await;
    passes(test(|_, bank| charge(true, bank)), &["charge"]).await;
}

#[tokio::test(start_paused = true)]
async fn discarding_the_error_of_a_call_loses_its_effect() {
    let plain = test(async |context, bank| charge_with_key(context, bank).await.or(Ok(())));
    let in_step = test(async |context, bank| charge_in_step(context, bank).await.or(Ok(())));
    for wrong in [plain, in_step] {
        fails(wrong, "lost request to the call `charge`", "this run: []").await;
    }
}

#[tokio::test(start_paused = true)]
async fn changing_parameter_needs_a_step() {
    let wrong = test(async |_, bank| bank.call_with_key("charge", "key", unique()).await);
    fails(wrong, AFTER_CHARGE, "other parameters").await;
    let right = test(async |context, bank| {
        let now = context.steps().run("now", async |_| anyhow::Ok(unique())).await?;
        bank.call_with_key("charge", "key", now).await
    });
    passes(right, &["charge"]).await;
}

#[tokio::test(start_paused = true)]
async fn dead_letter_fails_although_nothing_repeats() {
    async fn create(accepts_existing: bool, provider: Provider) -> Result<()> {
        ensure!(provider.apply_once("account") || accepts_existing, "already exists");
        Ok(())
    }
    let wrong = test(|_, provider| create(false, provider)).allow_parking(|_| true);
    fails(wrong, "crash before the commit", "not settled after 50 deliveries: already exists").await;
    passes(test(|_, provider| create(true, provider)), &["account"]).await;
}

async fn charge_in_step(context: Context, bank: Provider) -> Result<()> {
    Ok(context.steps().run("pay", async |step| bank.call_with_key("charge", step.key(), 0).await).await?)
}

const POINTS_OF_STEP: [&str; 7] = [
    "crash before the call `charge`",
    "lost request to the call `charge`",
    AFTER_CHARGE,
    "lost response to the call `charge`",
    "crash before step `pay` is recorded",
    "crash after step `pay` is recorded",
    "crash before the commit",
];

#[tokio::test(start_paused = true)]
async fn step_needs_its_key() {
    async fn charge(context: Context, bank: Provider) -> Result<()> {
        let work = async {
            bank.apply("charge");
            anyhow::Ok(())
        };
        Ok(context.steps().run("pay", |_| work).await?)
    }
    fails(test(charge), "crash before step `pay` is recorded", TWICE).await;
    passes(test(charge).only("crash after step `pay` is recorded"), &["charge"]).await;
    assert_eq!(passes(test(charge_in_step), &["charge"]).await, POINTS_OF_STEP);
}

#[tokio::test(start_paused = true)]
async fn parking_must_be_allowed() {
    async fn charge(context: Context, bank: Provider) -> Result<()> {
        Ok(context.steps().run_at_most_once("pay", async |_| bank.call("charge").await).await?)
    }
    fails(test(charge), "crash after the start of step `pay` is recorded", "call `allow_parking`").await;
    fails(test(charge).allow_parking(Vec::is_empty), AFTER_CHARGE, "refuses: [\"charge\"]").await;
    passes(test(charge).allow_parking(|effects| effects.len() <= 1), &["charge"]).await;
}

#[tokio::test]
async fn transaction_and_sends_roll_back_on_sled() {
    async fn pay(context: Context, State(bank): State<Provider>) -> Result<()> {
        charge_in_step(context, bank).await
    }
    async fn book(_: Prepared<()>, context: Context, tx: &mut SledTx) -> Result<()> {
        context.send(Message::to("receipts").json(&1)?)?;
        Ok(tx.append("ledger", "1")?)
    }
    let test = Harness::crash_test(
        async || {
            let directory = tempfile::tempdir().unwrap();
            (einmal_app::store::sled(directory.path()).await.unwrap(), Provider::default(), directory)
        },
        |(store, bank, _)| {
            let book = handler(book).prepare(pay).with_state(bank.clone());
            Harness::with_store(store.clone(), book).destination("receipts")
        },
        async |(store, bank, _), test| {
            let rows = store.view("ledger").unwrap().scan(None, 9).unwrap().len();
            (bank.effects(), rows, test.sent::<u8>("receipts").await)
        },
    );
    let report = test.check("a", &1).await.unwrap();
    assert_eq!(report.effects, (vec!["charge"], 1, vec![1]));
    assert_eq!(report.points, POINTS_OF_STEP);
}

#[tokio::test(start_paused = true)]
async fn unrelated_polls_add_no_points_and_attempts_never_overlap() {
    static RUNNING: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let sleeps_twice = test(async |_, _| {
        let _running = RUNNING.try_lock().permanent()?;
        tokio::time::sleep(Duration::from_millis(10)).await;
        tokio::time::sleep(Duration::from_millis(10)).await;
        Ok(())
    });
    let (points, ()) = tokio::join!(passes(sleeps_twice, &[]), async {
        for _ in 0..200 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    });
    assert_eq!(points, ["crash before the commit", "crash at suspension 1", "crash at suspension 2"]);
}

#[tokio::test(start_paused = true)]
async fn retries_are_interrupted_too_and_do_not_wait() {
    let fails_first = test(async |context, bank| {
        charge_with_key(context, bank.clone()).await?;
        if bank.apply_once("busy") {
            return Err(einmal_app::HandlerError::from(Failure::snooze(Duration::from_secs(60))).into());
        }
        Ok(())
    });
    let points = passes(fails_first, &["charge", "busy"]).await;
    assert_eq!(points[4..6], ["crash before the failure is recorded", "crash before the call `charge` #2"]);
}

#[tokio::test(start_paused = true)]
async fn test_that_would_show_nothing_is_an_error() {
    static RUNS: AtomicU64 = AtomicU64::new(0);
    let name = || if RUNS.fetch_add(1, Ordering::Relaxed) == 0 { "heads" } else { "tails" };
    is_unusable(test(move |_, bank| async move { bank.call(name()).await }), "two clean runs").await;
    is_unusable(
        test(async |_, _| Ok(Err(anyhow::anyhow!("no")).permanent()?)),
        "in a clean run, the message was dead-lettered",
    )
    .await;
    let outage = test(async |_, _| Ok(Err(anyhow::anyhow!("no")).unavailable()?));
    is_unusable(outage, "not settled after 50 deliveries").await;
    is_unusable(test(charge_with_key).only("typo"), AFTER_CHARGE).await;
    let restless = test(async |context, _| {
        for _ in 0..if context.interrupted() { 0 } else { 201 } {
            yield_now().await;
        }
        Ok(())
    });
    is_unusable(restless, "more than 200 times").await;
    let store = MemoryStore::default();
    let start = move |(): &()| Harness::with_store(store.clone(), handler(async |_: Context| {}));
    is_unusable(Harness::crash_test(async || (), start, async |(), _| Vec::new()), "is a duplicate").await;
}

#[tokio::test]
async fn mock_call_works_outside_a_crash_test() {
    assert_eq!(mock_call("read", async { 7 }).await.unwrap(), 7);
}

#[tokio::test]
async fn suspension_counts_while_a_concurrent_step_waits_for_the_disk() {
    async fn pay(context: Context, State(bank): State<Provider>) -> Result<()> {
        tokio::join!(charge_in_step(context, bank), yield_now()).0
    }
    let test = Harness::crash_test(
        async || {
            let directory = tempfile::tempdir().unwrap();
            (einmal_app::store::sled(directory.path()).await.unwrap(), Provider::default(), directory)
        },
        |(store, bank, _)| Harness::with_store(store.clone(), handler(pay).with_state(bank.clone())),
        async |(_, bank, _), _| bank.effects(),
    );
    passes(test.only("crash at suspension 1"), &["charge"]).await;
}
