//! Runs two replicas of the recipe on PostgreSQL and Kafka. If the client retries with its key, each charge must have
//! one order and one event. A decline must be replayed, and any other refusal must not.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests report failures by panicking")]

use std::collections::{BTreeMap, BTreeSet};
use std::net::{SocketAddr, TcpStream};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::{Json, Router, routing::post};
use einmal_services::wait::{Wait, until, until_async};
use einmal_services::{free_port, short_or_long};
use einmal_test_support::example::{Worker, program};
use einmal_tests::kafka::Topic;
use example_support::{Database, assert_no_warnings, serve};
use futures_util::future::join_all;
use rdkafka::message::{Headers, Message};
use serde_json::{Value, json};
use sqlx::Executor;
use tokio::sync::watch;

const TIMEOUT: Duration = Duration::from_secs(120);

/// A provider that charges once for each key. A card's name selects the fault that follows its first charge.
#[derive(Default)]
struct Provider {
    /// The card of each call.
    calls: Mutex<Vec<String>>,
    /// The card and amount of each charge, by the charge's ID.
    charges: Mutex<BTreeMap<String, (String, i64)>>,
    responds_to_held_cards: watch::Sender<bool>,
    /// The status with which every call is refused, as after a change to the provider's API.
    refusal: Mutex<Option<StatusCode>>,
}

impl Provider {
    fn calls(&self, prefix: &str) -> usize {
        self.calls.lock().unwrap().iter().filter(|card| card.starts_with(prefix)).count()
    }
}

async fn charge(
    provider: State<Arc<Provider>>,
    headers: HeaderMap,
    Json(body): Json<Value>,
) -> Result<Json<Value>, StatusCode> {
    assert_eq!(headers["authorization"], "Bearer provider-secret");
    let id = format!("ch_{}", headers["idempotency-key"].to_str().unwrap());
    let card = body["card"].as_str().unwrap();
    provider.calls.lock().unwrap().push(card.to_owned());
    if card.starts_with("declined") {
        return Err(StatusCode::PAYMENT_REQUIRED);
    }
    if let Some(status) = *provider.refusal.lock().unwrap() {
        return Err(status);
    }
    let charge = (card.to_owned(), body["cents"].as_i64().unwrap());
    provider.charges.lock().unwrap().insert(id.clone(), charge);
    let is_first = provider.calls(card) == 1;
    match card.split('-').next().unwrap() {
        "fails" if is_first => return Err(StatusCode::INTERNAL_SERVER_ERROR),
        "hangs" if is_first => std::future::pending().await,
        "held" => drop(provider.responds_to_held_cards.subscribe().wait_for(|responds| *responds).await),
        _ => {}
    }
    Ok(Json(json!({ "id": id })))
}

#[derive(Clone)]
struct Request {
    token: &'static str,
    key: String,
    body: Value,
}

/// Returns an order whose key, card and item are all `name`.
fn order(name: &str) -> Request {
    Request { token: "ada", key: name.to_owned(), body: json!({ "item": name, "card": name, "cents": 250 }) }
}

fn orders(prefix: &str) -> Vec<Request> {
    // Each blocked insert holds one of a replica's connections.
    (0..short_or_long(2, 8)).map(|number| order(&format!("{prefix}-{number}"))).collect()
}

impl Request {
    fn with(mut self, field: &str, value: impl Into<Value>) -> Self {
        self.body[field] = value.into();
        self
    }
}

#[derive(Debug)]
struct Reply {
    status: u16,
    is_replayed: bool,
    body: String,
}

struct Shop {
    database: Database,
    topic: Topic,
    provider: Arc<Provider>,
    client: reqwest::Client,
    addresses: [SocketAddr; 2],
}

impl Shop {
    /// Starts both replicas together on an empty database. The customers' tokens are their names.
    async fn start(test: &str) -> Option<(Self, [Worker; 2])> {
        let topic = Topic::for_test(test, 1, &[]).await.unwrap()?;
        let database = Database::create(test).await?;
        let provider = Arc::<Provider>::default();
        let routes = Router::new().route("/charges", post(charge)).with_state(Arc::clone(&provider));
        let charges_url = format!("http://{}/charges", serve(routes).await);
        let addresses = [(); 2].map(|()| SocketAddr::from(([127, 0, 0, 1], free_port().unwrap())));
        let mut replicas = addresses.map(|address| {
            Worker::spawn(program(env!("CARGO_BIN_EXE_example-take-payment")).envs([
                ("DATABASE_URL", &*database.url),
                ("KAFKA_BROKERS", &topic.brokers),
                ("ORDERS_TOPIC", &topic.name),
                ("CHARGES_URL", &charges_url),
                ("CHARGES_SECRET", "provider-secret"),
                ("LISTEN", &address.to_string()),
                // On a busy machine, sqlx warns of slow statements and connections.
                ("RUST_LOG", "info,sqlx::query=error,sqlx::pool::acquire=error"),
            ]))
        });
        for (replica, address) in replicas.iter_mut().zip(addresses) {
            replica.until("the replica to listen", |_| TcpStream::connect(address).is_ok());
        }
        let customers = "INSERT INTO customers VALUES ('ada', sha256('ada')), ('grace', sha256('grace'))";
        database.pool.execute(customers).await.unwrap();
        let client = reqwest::Client::builder().timeout(TIMEOUT).build().unwrap();
        Some((Self { database, topic, provider, client, addresses }, replicas))
    }

    async fn send(&self, replica: usize, request: &Request) -> reqwest::Result<Reply> {
        let post = self.client.post(format!("http://{}/orders", self.addresses[replica]));
        let post = post.bearer_auth(request.token).header("idempotency-key", &request.key);
        let response = post.json(&request.body).send().await?;
        let is_replayed = response.headers().contains_key("idempotent-replayed");
        Ok(Reply { status: response.status().as_u16(), is_replayed, body: response.text().await? })
    }

    async fn status(&self, replica: usize, request: &Request) -> u16 {
        self.send(replica, request).await.unwrap().status
    }

    /// Sends the requests concurrently. A request whose connection failed has no status.
    async fn statuses(&self, replica: usize, requests: &[Request]) -> BTreeSet<Option<u16>> {
        let replies = join_all(requests.iter().map(|request| self.send(replica, request))).await;
        replies.into_iter().map(|reply| reply.ok().map(|reply| reply.status)).collect()
    }

    /// Retries after a 409 or a 5xx, as a client should.
    async fn retry(&self, replica: usize, request: &Request) -> Reply {
        let mut wait = Wait::new("a final response", TIMEOUT).every(Duration::from_millis(250));
        loop {
            let reply = self.send(replica, request).await.unwrap();
            if reply.status != 409 && reply.status < 500 {
                return reply;
            }
            assert!(!reply.is_replayed, "{} can never succeed: {reply:?}", request.key);
            wait.sleep().await.unwrap();
        }
    }

    async fn complete(&self, replica: usize, requests: &[Request]) {
        for reply in join_all(requests.iter().map(|request| self.retry(replica, request))).await {
            assert_eq!(reply.status, 201, "{reply:?}");
        }
    }

    /// Asserts that there are `count` charges, and that each has one order and one event.
    async fn assert_charges(&self, count: usize) {
        let charges = self.provider.charges.lock().unwrap().clone();
        assert_eq!(charges.len(), count, "{charges:#?}");
        let select = sqlx::query_as("SELECT id, charge_id, item, cents FROM orders");
        let rows: Vec<(i64, String, String, i64)> = select.fetch_all(&self.database.pool).await.unwrap();
        assert_eq!(rows.len(), count, "{rows:#?}");
        let ordered = rows.iter().map(|(_, charge, item, cents)| (charge.clone(), (item.clone(), *cents)));
        assert_eq!(ordered.collect::<BTreeMap<_, _>>(), charges);

        // The relay may deliver an event again, but only under the same ID.
        let mut events = BTreeMap::new();
        let mut wait = Wait::new("the events", TIMEOUT).every(Duration::from_millis(500));
        while events.len() < count {
            wait.sleep().await.unwrap();
            for record in self.topic.read(&self.topic.name).unwrap() {
                let id = record.headers().unwrap().iter().find(|header| header.key == "message-id").unwrap();
                let event: Value = serde_json::from_slice(record.payload().unwrap()).unwrap();
                events.insert(id.value.unwrap().to_vec(), event["order_id"].as_i64().unwrap());
            }
        }
        assert_eq!(events.len(), count);
        assert_eq!(events.into_values().collect::<BTreeSet<_>>(), rows.iter().map(|row| row.0).collect());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn duplicates_are_replayed_and_bad_requests_charge_nothing() {
    let Some((shop, replicas)) = Shop::start("payment-duplicates").await else { return };
    let count = short_or_long(5, 200);
    for number in 0..count {
        let request = order(&format!("good-{number}"));
        let (first, second) = tokio::join!(shop.retry(0, &request), shop.retry(1, &request));
        assert_eq!((first.status, &first.body), (201, &second.body));
        assert_ne!(first.is_replayed, second.is_replayed);
    }
    assert_eq!(shop.provider.calls("good"), count);

    assert_eq!(shop.status(0, &order("declined")).await, 402);
    let replay = shop.send(1, &order("declined")).await.unwrap();
    assert_eq!((replay.status, replay.is_replayed, shop.provider.calls("declined")), (402, true, 1));

    // Another customer's request is another order, even with the same key and body.
    let other = shop.send(0, &Request { token: "grace", ..order("good-0") }).await.unwrap();
    assert_eq!((other.status, other.is_replayed), (201, false));
    shop.assert_charges(count + 1).await;
    replicas.iter().for_each(assert_no_warnings);

    assert_eq!(shop.status(0, &Request { token: "unknown", ..order("good-0") }).await, 401);
    assert_eq!(shop.status(0, &order("good-0").with("cents", 1)).await, 422);
    assert_eq!(shop.status(0, &order("bad-type").with("cents", "many")).await, 422);
    assert_eq!(shop.status(0, &order("bad-amount").with("cents", -1)).await, 422);
    // PostgreSQL would refuse this text after the charge, on every retry.
    assert_eq!(shop.status(0, &order("bad-item").with("item", "a\0b")).await, 422);
    shop.assert_charges(count + 1).await;
    drop(replicas);
    shop.database.remove().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn refusal_that_is_no_decline_is_logged_and_its_retry_succeeds_after_the_repair() {
    let Some((shop, mut replicas)) = Shop::start("payment-refusal").await else { return };
    let mut refused = Vec::new();
    for status in [400, 401, 403, 404, 422] {
        *shop.provider.refusal.lock().unwrap() = Some(StatusCode::from_u16(status).unwrap());
        let request = order(&format!("refused-{status}"));
        for (index, replica) in replicas.iter_mut().enumerate() {
            let reply = shop.send(index, &request).await.unwrap();
            assert_eq!((reply.status, reply.is_replayed), (424, false), "{reply:?}");
            let line = format!("the provider refused the charge with {status}");
            replica.until("the refusal in the log", |replica| replica.has_logged(&line));
        }
        refused.push(request);
    }
    *shop.provider.refusal.lock().unwrap() = None;
    shop.complete(0, &refused).await;
    shop.assert_charges(refused.len()).await;
    drop(replicas);
    shop.database.remove().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_charge_gets_its_order_after_provider_faults_and_a_kill() {
    let Some((shop, [killed, survivor])) = Shop::start("payment-kill").await else { return };
    let [failing, timed_out, calling, inserting] =
        ["fails", "hangs-timeout", "hangs-kill", "good"].map(orders);
    assert_eq!(shop.statuses(0, &failing).await, [Some(500)].into());

    // The kill interrupts some requests in the provider's call, and others between the charge and the commit.
    let interrupted = [&*calling, &inserting].concat();
    let mut lock = shop.database.pool.begin().await.unwrap();
    lock.execute("LOCK TABLE orders").await.unwrap();
    let kill = async {
        until("the calls", TIMEOUT, || shop.provider.calls("hangs-kill") == calling.len()).await;
        let blocked = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() \
            AND wait_event_type = 'Lock' AND query LIKE 'INSERT INTO orders%'";
        let count = i64::try_from(inserting.len()).unwrap();
        until_async("the inserts", TIMEOUT, async || shop.database.number(blocked).await == count).await;
        drop(killed);
        lock.rollback().await.unwrap();
    };
    let (_, timeouts, ()) = tokio::join!(shop.statuses(0, &interrupted), shop.statuses(1, &timed_out), kill);
    assert_eq!(timeouts, [Some(500)].into());

    let all = [failing, timed_out, interrupted].concat();
    shop.complete(1, &all).await;
    assert_eq!(shop.provider.calls("good"), inserting.len(), "a finished step ran again");
    // Some events wait until the lease of the killed replica's relay expires.
    shop.assert_charges(all.len()).await;
    drop(survivor);
    shop.database.remove().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_charge_gets_its_order_after_database_faults() {
    let Some((shop, replicas)) = Shop::start("payment-database").await else { return };
    let refused = order("good");
    shop.database.pool.execute("ALTER TABLE orders ADD CONSTRAINT fault CHECK (false)").await.unwrap();
    assert_eq!(shop.status(0, &refused).await, 500);
    shop.database.pool.execute("ALTER TABLE orders DROP CONSTRAINT fault").await.unwrap();
    // The stored charge must not pay for another amount.
    assert_eq!(shop.status(1, &refused.clone().with("cents", 9000)).await, 422);
    shop.complete(1, &[refused]).await;
    assert_eq!(shop.provider.calls("good"), 1, "a finished step ran again");

    // The database goes down after the cards are charged, and before the steps are stored.
    let held = orders("held");
    let outage = async {
        until("the calls", TIMEOUT, || shop.provider.calls("held") == held.len()).await;
        shop.database.proxy.down();
        shop.provider.responds_to_held_cards.send_replace(true);
        until("refused connections", TIMEOUT, || shop.database.proxy.refused() >= 10).await;
        shop.database.proxy.resume();
    };
    tokio::join!(shop.statuses(0, &held), outage);
    shop.complete(1, &held).await;
    shop.assert_charges(held.len() + 1).await;
    drop(replicas);
    shop.database.remove().await;
}
