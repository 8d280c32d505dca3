//! Tests the HTTP layer while its connection to PostgreSQL is down for longer than the leases of running requests.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use einmal::DedupStore;
use einmal_http::{Body, IdempotencyLayer};
use einmal_postgres::{PostgresConfig, PostgresStore, migrate};
use einmal_services::postgres::drop_schema_sql;
use einmal_services::proxy::Proxy;
use einmal_services::{Service as Needed, address_or_skip};
use einmal_tests::running::{POLL_INTERVAL, until};
use futures_util::future::join_all;
use http::{Request, Response};
use http_body_util::Full;
use tokio::sync::Semaphore;
use tokio_postgres::NoTls;
use tower::{Layer, Service, ServiceExt, service_fn};

const PAYMENTS: usize = 20;
const LEASE: Duration = Duration::from_secs(2);

/// A payment service that counts each payment when it starts, and finishes it when the test adds a permit.
#[derive(Clone)]
struct Bank {
    started: Arc<AtomicUsize>,
    finish: Arc<Semaphore>,
}

impl Bank {
    async fn pay(self, _: Request<Body<Full<Bytes>>>) -> Result<Response<Full<Bytes>>, Infallible> {
        self.started.fetch_add(1, Ordering::SeqCst);
        let _ = self.finish.acquire().await.unwrap();
        Ok(Response::new(Full::from("paid")))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn store_outage_longer_than_the_lease_repeats_no_payment() {
    let test = "store_outage_longer_than_the_lease_repeats_no_payment";
    let Some(address) = address_or_skip(Needed::Postgres, test) else { return };
    let schema = format!("outage_{:08x}", rand::random::<u32>());
    let direct = PostgresConfig::builder(&address).schema(&schema).build().unwrap();
    migrate(&direct).await.unwrap();
    let server = address.split_once('@').unwrap().1.split_once('/').unwrap().0;
    let proxy = Proxy::start(server).await.unwrap();
    let proxied_address = address.replace(server, &proxy.address().to_string());
    let store =
        PostgresStore::connect(PostgresConfig::builder(proxied_address).schema(&schema).build().unwrap());
    let layer = IdempotencyLayer::builder(store.await.unwrap()).unscoped().lease(LEASE).build().unwrap();
    let bank = Bank { started: Arc::default(), finish: Arc::new(Semaphore::new(0)) };
    let service = {
        let bank = bank.clone();
        layer.layer(service_fn(move |request| bank.clone().pay(request)))
    };
    // Returns the response's status, and whether it was replayed.
    let pay = async |payment: usize| {
        let request = Request::post("/pay").header("idempotency-key", format!("payment-{payment}"));
        let request = request.body(Full::from("100")).unwrap();
        let response = service.clone().ready().await.unwrap().call(request).await.unwrap();
        (response.status().as_u16(), response.headers().contains_key("idempotent-replayed"))
    };

    let first = join_all((0..PAYMENTS).map(&pay));
    let outage = async {
        until("all payments run", || Ok(bank.started.load(Ordering::SeqCst) == PAYMENTS)).await.unwrap();
        proxy.down();
        bank.finish.add_permits(PAYMENTS);
    };
    let (responses, ()) = tokio::join!(first, outage);
    assert_eq!(responses, [(200, false); PAYMENTS], "the payments were made, and their clients must know");
    // The responses are not stored yet. Until they are, a retry must get 409 for a request in progress.
    assert_eq!(join_all((0..PAYMENTS).map(&pay)).await, [(409, false); PAYMENTS]);
    let observer = PostgresStore::connect(direct).await.unwrap();
    while observer.expired_claims(PAYMENTS).await.unwrap().len() < PAYMENTS {
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    proxy.resume();
    // The clients retry without a pause, so that they race with the background writes of the responses.
    let retried = join_all((0..PAYMENTS).map(async |payment| {
        loop {
            match pay(payment).await {
                (200, replayed) => return replayed,
                _ => tokio::task::yield_now().await,
            }
        }
    }));
    assert_eq!(retried.await, [true; PAYMENTS]);
    assert_eq!(bank.started.load(Ordering::SeqCst), PAYMENTS, "payments that were made");
    let (client, connection) = tokio_postgres::connect(&address, NoTls).await.unwrap();
    tokio::spawn(connection);
    client.batch_execute(&drop_schema_sql(&schema)).await.unwrap();
}
