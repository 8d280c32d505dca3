//! Runs the program on Kafka and PostgreSQL against a bank that is slow to decide, fails, and forgets its idempotency
//! keys. No payout may be debited, paid or refunded twice.
//!
//! Days pass by moving the store's timestamps into the past, so the tests apply the program's real limits.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests report failures by panicking")]

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use axum::Json;
use axum::extract::{RawQuery, State};
use axum::http::{HeaderMap, StatusCode};
use einmal_app::operator::{Actor, EntryChange, Filter, Operator, RedriveOptions};
use einmal_app::store;
use einmal_services::wait::{until, until_async};
use einmal_test_support::example::{Worker, program};
use einmal_tests::kafka::{CustomRecord, Topic};
use example_support::{Database, assert_no_warnings, serve};
use serde_json::{Value, json};
use sqlx::{AssertSqlSafe, Executor};
use tempfile::NamedTempFile;
use tokio::sync::watch;

const TIMEOUT: Duration = Duration::from_secs(120);
const HOUR: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_secs(24 * 3600);
const BALANCE: i64 = 1000;
const AMOUNT: i64 = 100;
const IBAN: &str = "DE02120300000000202051";

#[derive(Default)]
struct Books {
    /// The reference of every transfer that the bank has made.
    transfers: Vec<String>,
    keys: Vec<String>,
    decisions: BTreeMap<String, &'static str>,
    /// The reference of every search, including those that failed.
    searches: Vec<String>,
    /// Whether the search omits the transfers, as it may just after they were made.
    search_lags: bool,
    search_error: Option<StatusCode>,
}

impl Books {
    fn transfer(&self, reference: &str) -> Value {
        json!({ "status": self.decisions.get(reference).unwrap_or(&"pending") })
    }

    fn searches_for(&self, reference: &str) -> usize {
        self.searches.iter().filter(|searched| *searched == reference).count()
    }
}

#[derive(Default)]
struct Bank {
    books: Mutex<Books>,
    /// While this is set, the bank makes a transfer, but does not respond.
    hangs: watch::Sender<bool>,
}

impl Bank {
    fn books(&self) -> MutexGuard<'_, Books> {
        self.books.lock().unwrap()
    }

    fn decide(&self, reference: &str, status: &'static str) {
        self.books().decisions.insert(reference.to_owned(), status);
    }

    fn transfers(&self) -> Vec<String> {
        let mut transfers = self.books().transfers.clone();
        transfers.sort();
        transfers
    }
}

async fn search(State(bank): State<Arc<Bank>>, RawQuery(query): RawQuery) -> Result<Json<Value>, StatusCode> {
    let reference = query.unwrap().replace("reference=", "");
    let mut books = bank.books();
    books.searches.push(reference.clone());
    if let Some(status) = books.search_error {
        return Err(status);
    }
    let is_shown = books.transfers.contains(&reference) && !books.search_lags;
    Ok(Json(if is_shown { json!([books.transfer(&reference)]) } else { json!([]) }))
}

async fn pay(
    State(bank): State<Arc<Bank>>,
    headers: HeaderMap,
    Json(body): Json<Value>,
) -> Result<Json<Value>, StatusCode> {
    if body["iban"] != IBAN || body["cents"] != AMOUNT {
        return Err(StatusCode::UNPROCESSABLE_ENTITY);
    }
    let reference = body["reference"].as_str().unwrap();
    let key = headers.get("idempotency-key").map(|key| key.to_str().unwrap().to_owned());
    {
        let mut books = bank.books();
        if !key.as_ref().is_some_and(|key| books.keys.contains(key)) {
            books.keys.extend(key);
            books.transfers.push(reference.to_owned());
        }
    }
    bank.hangs.subscribe().wait_for(|hangs| !hangs).await.unwrap();
    Ok(Json(bank.books().transfer(reference)))
}

fn payout(id: &str) -> String {
    payout_with(id, AMOUNT, IBAN)
}

fn payout_with(id: &str, cents: i64, iban: &str) -> String {
    json!({ "id": id, "account": 1, "cents": cents, "iban": iban }).to_string()
}

struct Rig {
    replicas: Vec<Worker>,
    database: Database,
    topic: Topic,
    bank: Arc<Bank>,
    bank_address: SocketAddr,
    operator: Operator,
    properties: [NamedTempFile; 2],
}

impl Rig {
    async fn start(test: &str, replicas: usize) -> Option<Self> {
        let topic = Topic::for_test(test, 1, &[]).await.unwrap()?;
        let database = Database::create(test).await?;
        let bank = Arc::<Bank>::default();
        let routes = axum::Router::new().route("/transfers", axum::routing::get(search).post(pay));
        let bank_address = serve(routes.with_state(Arc::clone(&bank))).await;
        let operator = Operator::new(store::inbox(database.pool.clone()).await.unwrap());
        // A static member gets its partition back immediately after a kill.
        let properties = ["a", "b"].map(|name| {
            let file = NamedTempFile::new().unwrap();
            std::fs::write(&file, format!("group.instance.id={name}\nheartbeat.interval.ms=500\n")).unwrap();
            file
        });
        let mut rig =
            Self { replicas: Vec::new(), database, topic, bank, bank_address, operator, properties };
        rig.spawn(replicas);
        rig.execute(&format!("INSERT INTO accounts VALUES (1, {BALANCE})")).await;
        Some(rig)
    }

    fn spawn(&mut self, replicas: usize) {
        for properties in &self.properties[..replicas] {
            self.replicas.push(Worker::spawn(
                program(env!("CARGO_BIN_EXE_example-pending-payout"))
                    .env("DATABASE_URL", format!("{}?application_name=replica", self.database.url))
                    .env("KAFKA_BROKERS", &self.topic.brokers)
                    .env("KAFKA_GROUP_ID", &self.topic.name)
                    .env("KAFKA_PROPERTIES_FILE", properties.path())
                    .env("PAYOUTS_TOPIC", &self.topic.name)
                    .env("TRANSFERS_URL", format!("http://{}/transfers", self.bank_address))
                    .env("BANK_TOKEN", "token")
                    .env("CHECK_INTERVAL_MS", "100")
                    .env("NO_PROXY", "127.0.0.1"),
            ));
        }
        for replica in &mut self.replicas {
            replica.until("the start", |replica| replica.has_logged("the service has started"));
        }
    }

    /// Kills the program, lets `time` pass for the store and the bank, and starts one replica.
    async fn kill_and_restart_after(&mut self, time: Duration) {
        self.replicas.clear();
        let connections = "SELECT count(*) FROM pg_stat_activity
            WHERE datname = current_database() AND application_name = 'replica'";
        self.until_number(connections, 0).await;
        for (table, columns) in [
            ("records", &["first_at", "expires_at", "look_at", "until"][..]),
            ("queue_ready", &["at"]),
            ("queue_delayed", &["at"]),
            ("queue_aside", &["at"]),
            ("queue_waits", &["until"]),
            ("queue_shards", &["until"]),
            ("queue_holders", &["until"]),
        ] {
            let shift = |column| format!("{column} = greatest(0, {column} - {})", time.as_micros());
            let shifts = Vec::from_iter(columns.iter().map(shift)).join(", ");
            self.execute(&format!("UPDATE einmal.{table} SET {shifts}")).await;
        }
        if time >= DAY {
            self.bank.books().keys.clear();
        }
        self.bank.hangs.send_replace(false);
        self.spawn(1);
    }

    fn send(&self, payloads: &[String]) {
        let records = payloads.iter().map(|payload| CustomRecord {
            key: Some(b"1"),
            payload: Some(payload.as_bytes()),
            ..CustomRecord::default()
        });
        self.topic.send(&Vec::from_iter(records)).unwrap();
    }

    async fn execute(&self, sql: &str) {
        self.database.pool.execute(AssertSqlSafe(sql)).await.unwrap();
    }

    async fn until_number(&self, sql: &str, expected: i64) {
        until_async(sql, TIMEOUT, async || self.database.number(sql).await == expected).await;
    }

    async fn until_consumed(&self) {
        let end = self.topic.bounds(0).unwrap().1;
        until("the offset commit", TIMEOUT, || self.topic.committed().unwrap() == [end]).await;
    }

    /// Waits until no message is left in Kafka, and no job or retry in the store.
    async fn until_idle(&self) {
        self.until_consumed().await;
        let waiting = "SELECT (SELECT count(*) FROM einmal.queue_ready)
            + (SELECT count(*) FROM einmal.queue_delayed) + (SELECT count(*) FROM einmal.queue_aside)";
        self.until_number(waiting, 0).await;
    }

    /// Waits for `count` more checks of a payout, skips their backoffs, and fails if its job is dead-lettered.
    async fn until_checks(&self, id: &str, count: usize) {
        let expected = self.bank.books().searches_for(id) + count;
        let dead_letters = self.dead_letters().await;
        until_async("the checks", TIMEOUT, async || {
            assert_eq!(self.dead_letters().await, dead_letters);
            self.execute("UPDATE einmal.queue_waits SET until = 0 WHERE until > einmal.now()").await;
            tokio::time::sleep(Duration::from_millis(100)).await;
            self.bank.books().searches_for(id) >= expected
        })
        .await;
    }

    async fn dead_letters(&self) -> Vec<String> {
        let all = self.operator.dead_letters(&Filter::default(), 10).await.unwrap();
        all.into_iter().map(|dead_letter| dead_letter.error.unwrap_or(dead_letter.reason)).collect()
    }

    async fn redrive(&self) {
        let all = self.operator.select(&Filter::default()).await.unwrap();
        self.operator.redrive(&all, &RedriveOptions::default(), &Actor::new("ada", "checked")).await.unwrap();
    }

    /// Returns the statements with which an operator refunds a payout.
    fn refund_by_hand(id: &str) -> String {
        format!(
            "UPDATE payouts SET status = 'refunded' WHERE id = '{id}'; UPDATE accounts SET cents = cents + {AMOUNT}"
        )
    }

    /// Checks each payout's status, and that exactly the paid and the pending payouts are debited.
    async fn assert_payouts(&self, expected: &[(&str, &str)]) {
        let select = sqlx::query_as("SELECT id, status FROM payouts ORDER BY id");
        let rows: Vec<(String, String)> = select.fetch_all(&self.database.pool).await.unwrap();
        assert_eq!(Vec::from_iter(rows.iter().map(|(id, status)| (&**id, &**status))), expected);
        let debited = expected.iter().filter(|(_, status)| matches!(*status, "paid" | "pending"));
        let debits: i64 = debited.map(|_| AMOUNT).sum();
        assert_eq!(self.database.number("SELECT cents FROM accounts").await, BALANCE - debits);
    }

    async fn stop(self) {
        drop(self.replicas);
        self.database.remove().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn duplicates_are_paid_or_refunded_once_and_log_no_warning() {
    let Some(rig) = Rig::start("payout", 2).await else { return };
    rig.bank.decide("c", "paid");
    let payouts = [payout("a"), payout("b"), payout("c"), payout_with("d", BALANCE + 1, IBAN)];
    rig.send(&payouts);
    rig.send(&payouts);

    // Pending payouts delay neither the partition nor a later payout of their account.
    rig.until_consumed().await;
    rig.until_number("SELECT count(*) FROM payouts WHERE status = 'paid'", 1).await;
    rig.until_checks("a", 2).await;
    rig.assert_payouts(&[("a", "pending"), ("b", "pending"), ("c", "paid"), ("d", "no_funds")]).await;

    rig.bank.decide("a", "paid");
    rig.bank.decide("b", "declined");
    rig.send(&payouts);
    rig.until_idle().await;
    rig.assert_payouts(&[("a", "paid"), ("b", "refunded"), ("c", "paid"), ("d", "no_funds")]).await;
    assert_eq!(rig.bank.transfers(), ["a", "b", "c"]);
    assert_eq!(rig.dead_letters().await, [""; 0]);
    rig.replicas.iter().for_each(assert_no_warnings);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn nothing_is_paid_twice_after_bad_messages_kills_and_an_outage() {
    let Some(mut rig) = Rig::start("payout-faults", 1).await else { return };

    rig.send(&["not JSON".to_owned(), payout_with("negative", -AMOUNT, IBAN)]);
    rig.until_idle().await;

    // A request that the bank refuses is no decline. It stays debited, and is retried until an operator resolves it.
    rig.send(&[payout_with("invalid", AMOUNT, "no IBAN")]);
    rig.until_checks("invalid", 2).await;
    rig.assert_payouts(&[("invalid", "pending")]).await;
    let actor = Actor::new("ada", "the IBAN is invalid");
    until_async("the job to be dead-lettered between two attempts", TIMEOUT, async || {
        let change = rig.operator.dead_letter_entry("jobs:transfers", "invalid", &actor).await;
        matches!(change.unwrap(), EntryChange::Applied)
    })
    .await;
    rig.until_idle().await;
    rig.execute(&Rig::refund_by_hand("invalid")).await;

    // The program is killed during a payment, which the search does not show yet. Only the key protects it.
    rig.bank.hangs.send_replace(true);
    rig.bank.books().search_lags = true;
    rig.send(&[payout("a")]);
    until("the first transfer", TIMEOUT, || !rig.bank.transfers().is_empty()).await;
    rig.bank.decide("a", "paid");
    rig.kill_and_restart_after(HOUR).await;
    rig.until_idle().await;
    assert_eq!(rig.bank.transfers(), ["a"]);

    // This time, the bank has forgotten the key by the restart. Only the search protects the payment.
    rig.bank.hangs.send_replace(true);
    rig.bank.books().search_lags = false;
    rig.send(&[payout("b")]);
    until("the second transfer", TIMEOUT, || rig.bank.transfers().len() > 1).await;
    rig.kill_and_restart_after(2 * DAY).await;
    rig.until_checks("b", 2).await;
    assert_eq!(rig.bank.transfers(), ["a", "b"]);

    // The database is down while the bank declines one payout, and another arrives.
    rig.database.proxy.down();
    rig.bank.decide("b", "declined");
    rig.bank.decide("c", "paid");
    rig.send(&[payout("c"), payout("b")]);
    until("refused connections", TIMEOUT, || rig.database.proxy.refused() >= 5).await;
    rig.database.proxy.resume();
    rig.until_idle().await;

    rig.assert_payouts(&[("a", "paid"), ("b", "refunded"), ("c", "paid"), ("invalid", "refunded")]).await;
    assert_eq!(rig.bank.transfers(), ["a", "b", "c"]);
    let errors = rig.dead_letters().await;
    assert_eq!(errors.len(), 3, "{errors:#?}");
    for cause in ["JSON", "positive_amount"] {
        assert!(errors.iter().any(|error| error.contains(cause)), "{cause} is not in {errors:#?}");
    }
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn errors_after_three_days_of_checks_abandon_nothing() {
    let Some(mut rig) = Rig::start("payout-errors", 1).await else { return };
    rig.send(&[payout("a")]);
    rig.until_checks("a", 2).await;
    rig.kill_and_restart_after(3 * DAY).await;
    rig.until_checks("a", 2).await;

    // After the default deadline, the fifth error would be the last. A 404 must not pass for an empty list.
    for status in [StatusCode::INTERNAL_SERVER_ERROR, StatusCode::NOT_FOUND] {
        rig.bank.books().search_error = Some(status);
        rig.until_checks("a", 3).await;
    }
    rig.bank.books().search_error = None;
    rig.until_checks("a", 2).await;
    rig.assert_payouts(&[("a", "pending")]).await;

    rig.bank.decide("a", "declined");
    rig.until_idle().await;
    rig.assert_payouts(&[("a", "refunded")]).await;
    assert_eq!(rig.bank.transfers(), ["a"]);
    assert_eq!(rig.dead_letters().await, [""; 0]);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn redrive_and_duplicates_after_two_weeks_repeat_no_debit_payment_or_refund() {
    let Some(mut rig) = Rig::start("payout-redrive", 1).await else { return };
    let payouts = ["a", "b", "c"].map(payout);
    rig.send(&payouts);
    // A job's deadline is stored when its first attempt ends, which only its second check proves.
    let is_checked_again = |id| rig.bank.books().searches_for(id) >= 2;
    until("the second checks", TIMEOUT, || ["a", "b", "c"].into_iter().all(is_checked_again)).await;
    rig.until_consumed().await;

    // The checks end, and Einmal has forgotten the IDs of the messages.
    rig.kill_and_restart_after(15 * DAY).await;
    rig.send(&payouts);
    rig.until_idle().await;
    assert_eq!(rig.dead_letters().await.len(), 3);
    rig.assert_payouts(&[("a", "pending"), ("b", "pending"), ("c", "pending")]).await;

    // An operator refunds one payout before the redrive. The redriven jobs of the others continue their checks.
    rig.execute(&Rig::refund_by_hand("c")).await;
    rig.bank.books().searches.clear();
    rig.redrive().await;
    until("new checks", TIMEOUT, || ["a", "b"].iter().all(|id| rig.bank.books().searches_for(id) >= 2)).await;

    // The operator refunds another while its job is about to do the same.
    let mut by_hand = rig.database.pool.begin().await.unwrap();
    by_hand.execute(AssertSqlSafe(Rig::refund_by_hand("b"))).await.unwrap();
    rig.bank.decide("b", "declined");
    let blocked = "SELECT count(*) FROM pg_stat_activity
        WHERE datname = current_database() AND wait_event_type = 'Lock' AND query LIKE 'UPDATE payouts%'";
    rig.until_number(blocked, 1).await;
    by_hand.commit().await.unwrap();

    rig.bank.decide("a", "paid");
    until_async("the end of the redrive", TIMEOUT, async || rig.dead_letters().await.is_empty()).await;
    rig.assert_payouts(&[("a", "paid"), ("b", "refunded"), ("c", "refunded")]).await;
    assert_eq!(rig.bank.transfers(), ["a", "b", "c"]);
    assert_eq!(rig.bank.books().searches_for("c"), 0);
    rig.stop().await;
}
