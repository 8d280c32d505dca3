//! The lapin loop, before and after adding Einmal, under the same kills.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal_app::amqp::{AmqpMessage, delivery_of};
use einmal_app::operator::{Actor, Filter, Operator, RedriveOptions};
use einmal_app::{Consumer, Context, Failure, MemoryStore, Plain, Service};
use einmal_services::proxy::{Action, Direction, Hook, Proxy};
use einmal_services::wait::{until, until_async};
use einmal_services::{Service::RabbitMq, address_or_skip, mariadb, short_or_long};
use einmal_test_support::example::{Worker, program};
use lapin::options::QueueDeclareOptions;
use lapin::uri::AMQPUri;
use lapin::{BasicProperties, Connection, ConnectionProperties};
use rustix::process::Signal;
use serde_json::json;
use sqlx::MySqlPool;

const TIMEOUT: Duration = Duration::from_secs(120);

/// The payment whose `COMMIT` is dropped on its way to the database, or whose response is. It is `None` afterwards.
type Target = Arc<Mutex<Option<(u32, Direction)>>>;

/// Makes a program hang just before or after a commit, so that a kill hits that moment.
#[derive(Default)]
struct HangAtCommit {
    target: Target,
    has_inserted: AtomicBool,
    is_committing: AtomicBool,
    is_hanging: AtomicBool,
}

impl Hook for HangAtCommit {
    async fn on_frame(&self, direction: Direction, frame: &mut Vec<u8>) -> Action {
        // A response can arrive in several reads, and the program would continue if it received the last one.
        if self.is_hanging.load(SeqCst) {
            return Action::Discard;
        }
        let text = String::from_utf8_lossy(frame);
        let mut target = self.target.lock().unwrap();
        let Some((payment, dropped)) = *target else { return Action::Forward };
        self.has_inserted.fetch_or(text.contains(&account(payment)), SeqCst);
        self.is_committing.fetch_or(self.has_inserted.load(SeqCst) && text.contains("COMMIT"), SeqCst);
        if self.is_committing.load(SeqCst) && direction == dropped {
            *target = None;
            self.is_hanging.store(true, SeqCst);
            return Action::Discard;
        }
        Action::Forward
    }
}

fn account(payment: u32) -> String {
    format!("account-{payment:04}")
}

/// Waits until the ledger has a row for `payment`, and returns the accounts of all its rows.
async fn accounts_once_booked(pool: &MySqlPool, payment: u32) -> Vec<String> {
    let mut booked = Vec::new();
    until_async(&format!("payment {payment}"), TIMEOUT, async || {
        booked = sqlx::query_scalar("SELECT account FROM ledger").fetch_all(pool).await.unwrap();
        booked.contains(&account(payment))
    })
    .await;
    booked
}

/// Kills the program at every third payment, alternately after and before its commit. Returns each payment's number of
/// rows.
async fn rows_after_kills(path: &str) -> Option<Vec<usize>> {
    let broker = address_or_skip(RabbitMq, "lapin_mysql")?;
    let database = mariadb::Server::start(&mariadb::program_or_skip()?).unwrap();
    let pool = MySqlPool::connect(&database.address()).await.unwrap();

    let (kills, queue) = (short_or_long(2, 30), format!("payments-{:016x}", rand::random::<u64>()));
    let connection = Connection::connect(&broker, ConnectionProperties::default()).await.unwrap();
    let (channel, name) = (connection.create_channel().await.unwrap(), || queue.as_str().into());
    let durable = QueueDeclareOptions { durable: true, ..Default::default() };
    channel.queue_declare(name(), durable, Default::default()).await.unwrap();
    let last = 3 * kills;
    for payment in 0..=last {
        let body = json!({"id": payment.to_string(), "account": account(payment), "cents": 100}).to_string();
        let (options, properties) = Default::default();
        channel.basic_publish("".into(), name(), options, body.as_bytes(), properties).await.unwrap();
    }

    let target = Target::default();
    let shared = Arc::clone(&target);
    let new_hook = move |_| HangAtCommit { target: Arc::clone(&shared), ..Default::default() };
    let proxy = Proxy::start_with_hook(format!("127.0.0.1:{}", database.port), new_hook).await.unwrap();
    let (folder, mut command) = (tempfile::tempdir().unwrap(), program(path));
    command.current_dir(&folder).env("AMQP_URL", &broker).env("QUEUE", &queue);
    command.env("DATABASE_URL", format!("mysql://root@{}/app?ssl-mode=disabled", proxy.address()));
    for (kill, dropped) in (0..kills).zip([Direction::ToClient, Direction::ToBroker].into_iter().cycle()) {
        let payment = 3 * kill + 1;
        *target.lock().unwrap() = Some((payment, dropped));
        let mut worker = Worker::spawn(&mut command);
        worker.until("the commit", |_| target.lock().unwrap().is_none());
        if dropped == Direction::ToClient {
            // The request has several statements, so its response can begin before the `COMMIT` has run.
            accounts_once_booked(&pool, payment).await;
        }
        drop(worker);
        until_async("the requeue", TIMEOUT, async || {
            channel.queue_declare(name(), durable, Default::default()).await.unwrap().consumer_count() == 0
        })
        .await;
    }

    let _worker = Worker::spawn(&mut command);
    let booked = accounts_once_booked(&pool, last).await;
    channel.queue_delete(name(), Default::default()).await.unwrap();
    Some((0..=last).map(|payment| booked.iter().filter(|row| **row == account(payment)).count()).collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn without_einmal_each_kill_after_a_commit_doubles_a_payment() {
    let Some(rows) = rows_after_kills(env!("CARGO_BIN_EXE_lapin_mysql_before")).await else { return };
    assert!(rows.iter().skip(1).step_by(6).all(|rows| *rows > 1), "{rows:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn with_einmal_the_same_kills_lose_and_double_nothing() {
    let Some(rows) = rows_after_kills(env!("CARGO_BIN_EXE_lapin_mysql")).await else { return };
    assert!(rows.iter().all(|rows| *rows == 1), "{rows:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn loop_reconnects_passes_a_failing_payment_of_its_work_queue_and_exits_on_ctrl_c() {
    let Some(broker) = address_or_skip(RabbitMq, "lapin_mysql") else { return };
    let Some(server) = mariadb::program_or_skip() else { return };
    let database = mariadb::Server::start(&server).unwrap();
    let pool = MySqlPool::connect(&database.address()).await.unwrap();
    let schema = "CREATE TABLE ledger (payment TEXT, account TEXT, cents BIGINT, CONSTRAINT bug CHECK (payment <> 'bad'))";
    sqlx::query(schema).execute(&pool).await.unwrap();
    let queue = format!("payments-{:016x}", rand::random::<u64>());
    let connection = Connection::connect(&broker, ConnectionProperties::default()).await.unwrap();
    let (channel, name) = (connection.create_channel().await.unwrap(), || queue.as_str().into());
    let durable = QueueDeclareOptions { durable: true, ..Default::default() };
    channel.queue_declare(name(), durable, Default::default()).await.unwrap();
    let send = async |id: &str| {
        let body = json!({"id": id, "account": "a", "cents": 100}).to_string();
        let (options, properties) = Default::default();
        channel.basic_publish("".into(), name(), options, body.as_bytes(), properties).await.unwrap();
    };
    let until_booked = async |ids: &[&str]| {
        until_async("the payments", TIMEOUT, async || {
            let booked = sqlx::query_scalar::<_, String>("SELECT payment FROM ledger ORDER BY payment");
            booked.fetch_all(&pool).await.unwrap() == ids
        })
        .await;
    };

    let authority = broker.parse::<AMQPUri>().unwrap().authority;
    let upstream = format!("{}:{}", authority.host, authority.port);
    let proxy = Proxy::start(&upstream).await.unwrap();
    let (folder, mut command) = (tempfile::tempdir().unwrap(), program(env!("CARGO_BIN_EXE_lapin_mysql")));
    command.current_dir(&folder).env("QUEUE", &queue).env("DATABASE_URL", database.address());
    let mut worker =
        Worker::spawn(command.env("AMQP_URL", broker.replace(&upstream, &proxy.address().to_string())));
    send("before").await;
    until_booked(&["before"]).await;
    proxy.down();
    worker.until("a reconnect", |_| proxy.refused() > 0);
    proxy.resume();
    send("bad").await;
    send("after").await;
    until_booked(&["after", "before"]).await;
    sqlx::query("ALTER TABLE ledger DROP CONSTRAINT bug").execute(&pool).await.unwrap();
    until_booked(&["after", "bad", "before"]).await;
    worker.signal(Signal::INT);
    assert_eq!(worker.wait_for_exit().0, Some(0));
    channel.queue_delete(name(), Default::default()).await.unwrap();
}

#[tokio::test]
async fn redriven_dead_letter_of_a_lapin_loop_has_its_routing_key_and_properties() {
    let (store, seen) = (MemoryStore::default(), Arc::new(Mutex::new(Vec::new())));
    let originals = Arc::clone(&seen);
    let reject = Plain(move |context: Context| {
        originals.lock().unwrap().push(context.delivery().original::<AmqpMessage>().cloned());
        async { Err::<(), _>(Failure::reject("a bug")) }
    });
    let (payments, ledger) = Consumer::from_loop("ledger");
    let _service = Service::builder(store.clone()).consume(payments, reject).start().await.unwrap();
    let mut message = lapin::message::Delivery::mock(1, "shop".into(), "paid".into(), false, Vec::new());
    message.properties = BasicProperties::default().with_message_id("p1".into()).with_priority(3);
    ledger.process(delivery_of("payments", &mut message)).await.unwrap();

    let operator = Operator::new(store);
    let all = operator.select(&Filter::default()).await.unwrap();
    operator.redrive(&all, &RedriveOptions::default(), &Actor::new("ada", "fixed")).await.unwrap();
    until("the redrive", TIMEOUT, || seen.lock().unwrap().len() == 2).await;
    let redriven = seen.lock().unwrap()[1].clone().unwrap();
    assert_eq!((redriven.routing_key.as_str(), *redriven.properties.priority()), ("paid", Some(3)));
}
