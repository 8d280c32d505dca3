//! The README's programs with default settings, each replica in a process of its own.

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use einmal::{Clock, SystemClock, Timestamp};
use einmal_app::{
    Consumer, Context, Failure, Job, Jobs, Json, Kafka, Prepared, Router, Sender, Service, SledTx, State,
    Steps, handler, store,
};
use einmal_postgres::Inbox;
use einmal_test_support::example::Worker;
use futures_util::future::BoxFuture;
use rustix::process::Signal;
use serde::{Deserialize, Serialize};
use sqlx::{PgPool, PgTransaction};

const VARIABLE: &str = "LOST_WRITES_SETUP";
const STOPS: &str = "the consumer stops";

#[derive(Clone, Serialize, Deserialize)]
pub(super) enum Program {
    Inbox,
    /// An inbox behind a router, whose other route takes no transaction.
    Routed,
    /// An inbox that sends a mail before each transaction.
    Mailer,
    /// An inbox that makes two jobs for each message, each of which sends a mail.
    JobMailer,
    /// An inbox, and a consumer of this topic whose jobs close the auctions.
    Auctions {
        closings: String,
    },
    /// Has its store in PostgreSQL, but takes no transaction.
    WithoutTx,
    Sled {
        path: String,
    },
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Setup {
    pub(super) program: Program,
    pub(super) brokers: String,
    pub(super) database: String,
    pub(super) topic: String,
    pub(super) group: String,
    /// The value of `EINMAL_ACCEPT`.
    pub(super) accept: String,
    pub(super) offset_reset: String,
    /// Whether the service has a [`TimeLapse`] clock.
    pub(super) is_time_lapse: bool,
}

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(super) enum Kind {
    Booking,
    /// A booking whose first attempt fails.
    Flaky,
    /// The first of these bookings that a process runs fails, whatever the store says about its attempts.
    FailsOnce,
    /// A booking whose mail takes longer than a rebalance waits.
    Slow,
    /// A message that the handler ignores.
    Ignored,
    /// Records the highest amount of its account as the winner.
    Closing,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Event {
    pub(super) id: String,
    pub(super) account: i32,
    pub(super) amount: i32,
    pub(super) kind: Kind,
}

/// A clock whose date advances by ten minutes in each second.
#[derive(Debug)]
struct TimeLapse {
    start: Timestamp,
}

impl Clock for TimeLapse {
    fn wall(&self) -> Timestamp {
        self.start.after(600 * SystemClock.wall().since(self.start))
    }

    fn monotonic(&self) -> Duration {
        SystemClock.monotonic()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        SystemClock.sleep(duration)
    }
}

type Tx = PgTransaction<'static>;

async fn record(Json(event): Json<Event>, context: Context, tx: &mut Tx) -> Result<(), Failure> {
    static HAS_FAILED: AtomicBool = AtomicBool::new(false);
    let fails = match event.kind {
        Kind::Flaky => context.attempt() == 1,
        Kind::FailsOnce => !HAS_FAILED.swap(true, SeqCst),
        _ => false,
    };
    if fails {
        return Err(std::io::Error::other("the first attempt fails").into());
    }
    if event.kind == Kind::Ignored {
        eprintln!("ran {}.", event.id);
        return Err(Failure::ignore());
    }
    let sql = match event.kind {
        Kind::Closing => {
            "INSERT INTO winners SELECT $1, coalesce(max(amount), $2) FROM ledger WHERE account = $1"
        }
        _ => "INSERT INTO ledger (account, amount) VALUES ($1, $2)",
    };
    sqlx::query(sql).bind(event.account).bind(event.amount).execute(&mut **tx).await?;
    eprintln!("ran {}.", event.id);
    Ok(())
}

async fn mail(Json(event): Json<Event>, steps: Steps) -> anyhow::Result<()> {
    if !matches!(event.kind, Kind::Booking | Kind::Slow) {
        return Ok(());
    }
    let send = async |_| {
        eprintln!("mailed {}.", event.id);
        if event.kind == Kind::Slow {
            tokio::time::sleep(Duration::from_secs(40)).await;
        }
        anyhow::Ok(())
    };
    Ok(steps.run_at_most_once("mail", send).await?)
}

async fn record_mailed(
    _: Prepared<()>,
    event: Json<Event>,
    context: Context,
    tx: &mut Tx,
) -> Result<(), Failure> {
    record(event, context, tx).await
}

async fn schedule(
    Json(event): Json<Event>,
    State(jobs): State<Jobs>,
    out: Sender,
    _: &mut Tx,
) -> anyhow::Result<()> {
    let job = Job::new(&*event.id, serde_json::to_vec(&event)?).ordering_key(event.account.to_string());
    out.send(jobs.message(job)?)?;
    Ok(())
}

async fn schedule_mails(
    Json(event): Json<Event>,
    State((jobs, inbox)): State<(Jobs, Inbox<PgPool>)>,
    out: Sender,
    tx: &mut Tx,
) -> anyhow::Result<()> {
    let job = |way: &str| {
        let id = format!("{way} {}", event.id);
        Job::json(&*id, &Event { id: id.clone(), ..event.clone() })
    };
    out.send(jobs.message(job("sent")?)?)?;
    jobs.enqueue_in(&inbox, tx, job("attached")?).await?;
    Ok(())
}

async fn print(Json(event): Json<Event>) {
    eprintln!("ran {}.", event.id);
}

async fn record_in_sled(Json(event): Json<Event>, tx: &mut SledTx) -> anyhow::Result<()> {
    tx.append("ledger", &*event.id)?;
    eprintln!("ran {}.", event.id);
    Ok(())
}

async fn run(setup: Setup) -> anyhow::Result<()> {
    // These only shorten rebalances, and the wait for a killed replica.
    let kafka =
        Kafka::new(&setup.brokers).set("heartbeat.interval.ms", "500").set("session.timeout.ms", "6000");
    let kafka = kafka.set("auto.offset.reset", &setup.offset_reset);
    let payments = kafka.subscribe(&setup.topic, &setup.group).scope("ledger").id_at("/id").order_by_key();
    if let Program::Sled { path } = &setup.program {
        return Service::builder(store::sled(path).await?)
            .consume(payments, handler(record_in_sled))
            .run()
            .await;
    }
    let inbox = Box::pin(store::inbox(PgPool::connect(&setup.database).await?)).await?;
    let mut service = Service::builder(inbox.clone());
    if setup.is_time_lapse {
        service = service.clock(Arc::new(TimeLapse { start: SystemClock.wall() }));
    }
    let service = match &setup.program {
        Program::Mailer => service.consume(payments, handler(record_mailed).prepare(mail)),
        Program::JobMailer => {
            let jobs = Jobs::builder(inbox.clone(), "mails").build()?;
            service
                .consume(payments, handler(schedule_mails).with_state((jobs.clone(), inbox)))
                .consume(Consumer::jobs(&jobs), handler(mail))
        }
        Program::Routed => {
            let router = Router::by_topic().route(&setup.topic, handler(record)).fallback(handler(print));
            service.consume(payments, router)
        }
        Program::WithoutTx => service.consume(payments, handler(print)),
        Program::Auctions { closings } => {
            let jobs = Jobs::builder(inbox, "closings").build()?;
            let closings = kafka.subscribe(closings, closings).id_at("/id");
            service
                .consume(payments, handler(record))
                .consume(closings, handler(schedule).with_state(jobs.clone()))
                .consume(Consumer::jobs(&jobs).follows("ledger"), handler(record))
        }
        _ => service.consume(payments, handler(record)),
    };
    service.run().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "the body of a child process"]
async fn child() {
    let Ok(setup) = std::env::var(VARIABLE) else { return };
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_ansi(false).with_env_filter("info").init();
    Box::pin(run(serde_json::from_str(&setup).unwrap())).await.unwrap();
}

pub(super) struct Replica(Worker);

impl Replica {
    pub(super) fn spawn(setup: &Setup) -> Self {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", "lost_writes::program::child", "--ignored", "--nocapture"]);
        command.env_clear().env(VARIABLE, serde_json::to_string(setup).unwrap());
        Self(Worker::spawn(command.env("EINMAL_ACCEPT", &setup.accept)))
    }

    pub(super) fn has_logged(&self, text: &str) -> bool {
        self.0.has_logged(text)
    }

    /// Waits until the log has `text`, and fails if the consumer stops instead.
    pub(super) fn until(&mut self, text: &str) {
        self.until_count(text, 1);
    }

    pub(super) fn until_count(&mut self, text: &str, count: usize) {
        self.0.until(text, |worker| {
            let log = worker.log.lock().unwrap();
            assert!(!log.contains(STOPS), "the consumer has stopped");
            log.matches(text).count() >= count
        });
    }

    pub(super) fn terminate(&self) {
        self.0.signal(Signal::TERM);
    }

    /// Shuts down, and returns the log.
    pub(super) fn stop(self) -> String {
        self.terminate();
        self.until_shut_down()
    }

    pub(super) fn until_shut_down(self) -> String {
        let log = Arc::clone(&self.0.log);
        assert_eq!(self.0.wait_for_exit().0, Some(0));
        let log = log.lock().unwrap().clone();
        assert!(!log.contains(STOPS));
        log
    }

    /// Waits until the consumer has stopped at a loss, shuts down, and returns the log.
    pub(super) fn until_stopped(mut self) -> String {
        self.0.until(STOPS, |worker| worker.has_logged("EINMAL_ACCEPT=data-loss:ledger:"));
        self.terminate();
        let log = Arc::clone(&self.0.log);
        assert_ne!(self.0.wait_for_exit().0, Some(0));
        log.lock().unwrap().clone()
    }
}

/// Returns the IDs for which the handler has run, in that order.
pub(super) fn runs(log: &str) -> Vec<&str> {
    log.lines().filter_map(|line| line.strip_prefix("ran ")?.strip_suffix('.')).collect()
}
