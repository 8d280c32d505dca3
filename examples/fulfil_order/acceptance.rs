//! Runs the recipe as two replicas, and checks that each paid checkout session gets one row and one mail.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests report failures by panicking")]

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::routing::post;
use axum::{Json, Router};
use einmal_app::operator::{Filter, Operator};
use einmal_app::store;
use einmal_services::short_or_long;
use einmal_services::wait::{until, until_async};
use einmal_test_support::example::{Worker, program};
use einmal_test_support::service::get;
use example_support::{Database, assert_no_warnings, send_stripe_event, serve};
use rustix::process::Signal;
use serde_json::{Value, json};
use sqlx::{AssertSqlSafe, Executor};
use tokio::net::TcpStream;

const SECRET: &str = "whsec_test";
const COMPLETED: &str = "checkout.session.completed";
const SUCCEEDED: &str = "checkout.session.async_payment_succeeded";
const INVALID_ADDRESS: &str = "not an address";
/// This is shorter than a handler's time limit, so only the client's own timeout ends a hanging call in time.
const TIMEOUT: Duration = Duration::from_secs(150);

#[derive(Clone, Copy, Default)]
enum Mode {
    #[default]
    Up,
    Down,
    /// Sends the mail, and never responds.
    Hang,
}

/// A mail API that sends one mail for each idempotency key.
#[derive(Default)]
struct MailApi {
    mode: Mode,
    calls: usize,
    sent: BTreeMap<String, Value>,
}

async fn accept_mail(
    State(api): State<Arc<Mutex<MailApi>>>,
    headers: HeaderMap,
    Json(mail): Json<Value>,
) -> StatusCode {
    assert_eq!(headers["authorization"], "Bearer mail-token");
    let key = headers["idempotency-key"].to_str().unwrap().to_owned();
    let mode = {
        let mut api = api.lock().unwrap();
        api.calls += 1;
        if matches!(api.mode, Mode::Down) {
            return StatusCode::SERVICE_UNAVAILABLE;
        }
        if mail["to"] == INVALID_ADDRESS {
            return StatusCode::UNPROCESSABLE_ENTITY;
        }
        api.sent.entry(key).or_insert(mail);
        api.mode
    };
    if matches!(mode, Mode::Hang) {
        std::future::pending::<()>().await;
    }
    StatusCode::OK
}

struct Replica {
    process: Worker,
    address: SocketAddr,
}

impl Replica {
    async fn wait_until_listening(&self) {
        let is_listening = async || TcpStream::connect(self.address).await.is_ok();
        until_async("the server to listen", TIMEOUT, is_listening).await;
        assert!(get(self.address, "/").await.1.ends_with("the shop"));
    }

    /// Sends an event until it gets 200, as Stripe does.
    async fn deliver(&self, event: &Value) {
        let send = async || send_stripe_event(self.address, event.to_string(), SECRET).await.unwrap();
        until_async("the event to be accepted", TIMEOUT, async || send().await.status == 200).await;
    }
}

fn event(kind: &str, order: usize, payment_status: &str) -> Value {
    let session = json!({
        "id": format!("cs_{order}"),
        "payment_status": payment_status,
        "amount_total": 100 + order,
        "customer_details": { "email": format!("{order}@example.com") },
    });
    json!({ "id": format!("evt_{order}_{kind}"), "type": kind, "data": { "object": session } })
}

fn event_with_email(order: usize, email: Value) -> Value {
    let mut event = event(COMPLETED, order, "paid");
    event["data"]["object"]["customer_details"]["email"] = email;
    event
}

/// Sends two different events for each order, and each of them to both replicas concurrently.
async fn pay(first: &Replica, second: &Replica, orders: Range<usize>) {
    for order in orders {
        let [completed, succeeded] = [COMPLETED, SUCCEEDED].map(|kind| event(kind, order, "paid"));
        tokio::join!(
            first.deliver(&completed),
            second.deliver(&succeeded),
            second.deliver(&completed),
            first.deliver(&succeeded),
        );
    }
}

struct Shop {
    database: Database,
    api: Arc<Mutex<MailApi>>,
    mail_url: String,
}

impl Shop {
    async fn create(test: &str) -> Option<Self> {
        let database = Database::create(test).await?;
        let api = Arc::<Mutex<MailApi>>::default();
        let address = serve(Router::new().route("/mails", post(accept_mail)).with_state(api.clone())).await;
        Some(Self { database, api, mail_url: format!("http://{address}/mails") })
    }

    async fn start_replica(&self) -> Replica {
        let address = SocketAddr::from(([127, 0, 0, 1], einmal_services::free_port().unwrap()));
        let process = Worker::spawn(program(env!("CARGO_BIN_EXE_example-fulfil-order")).envs([
            ("DATABASE_URL", &*self.database.url),
            ("LISTEN", &address.to_string()),
            ("STRIPE_WEBHOOK_SECRET", SECRET),
            ("MAIL_URL", &self.mail_url),
            ("MAIL_TOKEN", "mail-token"),
        ]));
        let replica = Replica { process, address };
        replica.wait_until_listening().await;
        replica
    }

    fn set_mail_api(&self, mode: Mode) {
        self.api.lock().unwrap().mode = mode;
    }

    async fn wait_for_mails(&self, count: usize) {
        until("the mails", TIMEOUT, || self.api.lock().unwrap().sent.len() >= count).await;
    }

    async fn wait_until_idle(&self) {
        let waiting = "SELECT (SELECT count(*) FROM einmal.queue_ready)
            + (SELECT count(*) FROM einmal.queue_delayed) + (SELECT count(*) FROM einmal.queue_aside)";
        until_async("the queues to drain", TIMEOUT, async || self.database.number(waiting).await == 0).await;
    }

    async fn dead_letters(&self) -> i64 {
        // Einmal stores some of its own state in this table too.
        self.database.number("SELECT count(*) FROM einmal.queue_dead WHERE queue NOT LIKE 'einmal:%'").await
    }

    /// Asserts that the table has exactly one row for each of the first `count` orders.
    async fn assert_rows(&self, count: usize) {
        let select = sqlx::query_as("SELECT session_id, cents FROM orders ORDER BY cents");
        let rows: Vec<(String, i64)> = select.fetch_all(&self.database.pool).await.unwrap();
        let expected: Vec<_> = (0..).map(|order| (format!("cs_{order}"), 100 + order)).take(count).collect();
        assert_eq!(rows, expected);
    }

    /// Asserts that the API has sent exactly one mail for each of the first `count` orders.
    fn assert_mails(&self, count: usize) {
        let api = self.api.lock().unwrap();
        let mut recipients: Vec<_> = api.sent.values().map(|mail| mail["to"].as_str().unwrap()).collect();
        let mut expected: Vec<_> = (0..count).map(|order| format!("{order}@example.com")).collect();
        recipients.sort_unstable();
        expected.sort_unstable();
        assert_eq!(recipients, expected);
    }
}

#[tokio::test]
async fn two_events_for_one_order_give_one_row_one_mail_and_no_warning() {
    let Some(shop) = Shop::create("fulfil_order without faults").await else { return };
    let (first, second) = tokio::join!(shop.start_replica(), shop.start_replica());
    let orders = short_or_long(8, 300);
    pay(&first, &second, 0..orders).await;

    // A bank transfer completes its session before it is paid.
    first.deliver(&event(COMPLETED, orders, "unpaid")).await;
    first.deliver(&json!({ "id": "evt_other", "type": "customer.created", "data": { "object": {} } })).await;
    shop.wait_until_idle().await;
    shop.assert_rows(orders).await;
    second.deliver(&event(SUCCEEDED, orders, "paid")).await;

    // The shop fulfilled this order before it used Einmal, so its mail must not be sent again.
    let old = orders + 1;
    let insert = format!("INSERT INTO orders VALUES ('cs_{old}', '{old}@example.com', 100 + {old})");
    shop.database.pool.execute(AssertSqlSafe(insert)).await.unwrap();
    pay(&first, &second, old..old + 1).await;

    shop.wait_until_idle().await;
    shop.assert_rows(orders + 2).await;
    shop.assert_mails(orders + 1);
    assert_eq!(shop.dead_letters().await, 0);
    for Replica { process, .. } in [first, second] {
        assert_no_warnings(&process);
        process.signal(Signal::TERM);
        assert_eq!(process.wait_for_exit().0, Some(0));
    }
    shop.database.remove().await;
}

#[tokio::test]
async fn failing_and_hanging_mail_api_delays_only_mails_and_bad_data_blocks_nothing() {
    let Some(shop) = Shop::create("fulfil_order with a faulty mail API").await else { return };
    let (first, second) = tokio::join!(shop.start_replica(), shop.start_replica());
    let batch = short_or_long(4, 50);

    shop.set_mail_api(Mode::Down);
    pay(&first, &second, 0..batch).await;
    let has_rows = async || shop.database.number("SELECT count(*) FROM orders").await >= batch as i64;
    until_async("the rows during the outage", TIMEOUT, has_rows).await;
    until("the calls to fail", TIMEOUT, || shop.api.lock().unwrap().calls >= batch).await;

    shop.set_mail_api(Mode::Hang);
    pay(&first, &second, batch..2 * batch).await;
    shop.wait_for_mails(2 * batch).await;
    shop.set_mail_api(Mode::Up);

    // The API refuses the first address, the second can't be decoded, and PostgreSQL refuses the third.
    let orders = 3 * batch;
    first.deliver(&event_with_email(orders, json!(INVALID_ADDRESS))).await;
    first.deliver(&event_with_email(orders + 1, json!(7))).await;
    first.deliver(&event_with_email(orders + 2, json!("\0@example.com"))).await;
    let forged = event(COMPLETED, orders + 3, "paid").to_string();
    assert_eq!(send_stripe_event(first.address, forged, "whsec_wrong").await.unwrap().status, 401);
    pay(&first, &second, 2 * batch..orders).await;

    shop.wait_until_idle().await;
    shop.assert_rows(orders + 1).await;
    shop.assert_mails(orders);
    assert_eq!(shop.dead_letters().await, 3);
    let operator = Operator::new(store::inbox(shop.database.pool.clone()).await.unwrap());
    let in_field = Filter { error: Some("data.object.customer_details".into()), ..Filter::default() };
    assert_eq!(operator.select(&in_field).await.unwrap().len(), 1);
    drop(operator);
    drop((first, second));
    shop.database.remove().await;
}

#[tokio::test]
async fn killed_replica_and_database_outage_lose_and_double_nothing() {
    let Some(shop) = Shop::create("fulfil_order with a kill").await else { return };
    let first = shop.start_replica().await;
    let batch = short_or_long(4, 50);

    // The first replica dies with mails whose responses it never got, and with inserts that wait for a lock.
    shop.set_mail_api(Mode::Hang);
    pay(&first, &first, 0..batch).await;
    shop.wait_for_mails(batch).await;
    let mut lock = shop.database.pool.begin().await.unwrap();
    lock.execute("LOCK TABLE orders IN EXCLUSIVE MODE").await.unwrap();
    pay(&first, &first, batch..2 * batch).await;
    let blocked = "SELECT count(*) FROM pg_stat_activity
        WHERE datname = current_database() AND wait_event = 'relation' AND query LIKE 'INSERT INTO orders%'";
    until_async("an insert to wait", TIMEOUT, async || shop.database.number(blocked).await > 0).await;
    let second = shop.start_replica().await;
    first.process.signal(Signal::KILL);
    assert_eq!(first.process.wait_for_exit().0, None);
    lock.rollback().await.unwrap();
    shop.set_mail_api(Mode::Up);

    shop.database.proxy.down();
    let event = event(COMPLETED, 2 * batch, "paid").to_string();
    assert_eq!(send_stripe_event(second.address, event, SECRET).await.unwrap().status, 503);
    shop.database.proxy.resume();

    // Stripe doesn't resend the events that got 200 from the killed replica.
    let first = shop.start_replica().await;
    pay(&first, &second, 2 * batch..3 * batch).await;
    shop.wait_until_idle().await;
    shop.assert_rows(3 * batch).await;
    shop.assert_mails(3 * batch);
    assert_eq!(shop.dead_letters().await, 0);
    drop((first, second));
    shop.database.remove().await;
}
