//! Tests of HTTP handlers that respond after a failed statement or with an error status, with every client.

use std::convert::Infallible;

use bytes::Bytes;
use einmal::outbox::{Message, Outbox, Sender};
use einmal::{DedupStore, Mode, TransactionalStore};
use einmal_http::{
    Accept, Accepting, Body, IdempotencyLayer, IdempotencyLayerBuilder, Inbox, ResponsePolicy, Writes,
};
use einmal_postgres::{Isolation, PostgresStore};
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use tokio_util::sync::CancellationToken;
use tower::util::BoxCloneService;
use tower::{Layer, ServiceExt, service_fn};

use crate::common::drivers::{Driver, TokioPostgres, test_every_driver};
use crate::common::ledger::Sql;
use crate::common::{Schema, claim};

const TAKEN: &str = "INSERT INTO @.emails VALUES ('ada')";
const DEFERRED: &str = "INSERT INTO @.deferred VALUES (1), (1)";
/// Loses its connection on the first run, and on every other run after that.
const DISCONNECTS: &str = "SELECT pg_terminate_backend(pg_backend_pid()) WHERE nextval('@.runs') % 2 = 1";

type Routes = BoxCloneService<Request<Full<Bytes>>, Response<Body<Full<Bytes>>>, Infallible>;

/// Sends a message, runs each line of the body despite errors, and responds with the status in the path.
async fn run<S: TransactionalStore<Tx: Sql>>(
    request: Request<Body<Full<Bytes>>>,
) -> Result<Response<Full<Bytes>>, Infallible> {
    let (parts, body) = request.into_parts();
    parts.extensions.get::<Sender>().unwrap().send(Message::to("out")).unwrap();
    let script = body.collect().await.unwrap().to_bytes();
    let mut tx = parts.extensions.get::<Inbox<S>>().unwrap().tx().await.unwrap();
    for sql in std::str::from_utf8(&script).unwrap().lines() {
        let _ = tx.run(sql.to_owned()).await;
    }
    Ok(Response::builder().status(&parts.uri.path()[1..]).body(Full::default()).unwrap())
}

struct Fixture<D: Driver> {
    schema: Schema,
    store: D::Store,
}

impl<D: Driver> Fixture<D> {
    async fn new(isolation: Isolation) -> Option<Self> {
        let schema = Schema::create().await?;
        let tables = "CREATE TABLE @.debits (cents int); CREATE TABLE @.emails (email text UNIQUE); CREATE SEQUENCE @.runs;
            CREATE TABLE @.deferred (id int UNIQUE DEFERRABLE INITIALLY DEFERRED)";
        schema.run(&format!("{tables}; {TAKEN}")).await;
        let store =
            PostgresStore::connect(schema.config().isolation(isolation).build().unwrap()).await.unwrap();
        Some(Self { store: D::wrap(store, schema.address()).await, schema })
    }

    fn layer(&self) -> IdempotencyLayerBuilder {
        IdempotencyLayer::builder_in_tx(self.store.clone()).unscoped().outbox(Outbox::new(["out"]))
    }

    fn routes(&self, change: fn(IdempotencyLayerBuilder) -> IdempotencyLayerBuilder) -> Routes {
        let handler = BoxCloneService::new(service_fn(run::<D::Store>));
        Routes::new(change(self.layer()).build().unwrap().layer(handler))
    }

    fn accepting_routes(&self) -> Routes {
        let handler = BoxCloneService::new(service_fn(run::<D::Store>));
        let accept = Accept::new("q", "/operations").retries(1, einmal::Backoff::default());
        let built = self.layer().build_accepting(accept, |layer| layer.layer(handler));
        let Accepting { routes, worker, .. } = built.unwrap();
        tokio::spawn(async move { worker.run(CancellationToken::new()).await });
        Routes::new(routes)
    }

    /// Sends a request that debits an account before it runs `sql`, retries it, and describes both responses.
    async fn post_twice(&self, routes: &Routes, status: u16, sql: &str) -> String {
        let (key, mut responses) = (rand::random::<u64>(), Vec::new());
        for _ in 0..2 {
            let body = Full::from(self.schema.sql(&format!("INSERT INTO @.debits VALUES (100)\n{sql}")));
            let request = Request::post(format!("/{status}")).header("idempotency-key", key).body(body);
            let response = routes.clone().oneshot(request.unwrap()).await.unwrap();
            let replayed =
                if response.headers().contains_key("idempotent-replayed") { " replayed" } else { "" };
            responses.push(format!("{}{replayed}", response.status().as_u16()));
        }
        responses.join(", ")
    }

    async fn assert_committed(&self, requests: u64) {
        assert_eq!(
            self.schema.select_text("SELECT count(*)::text FROM @.debits").await,
            requests.to_string()
        );
        let queues = self.store.queue().unwrap().look().await.unwrap();
        let out = queues.iter().find(|counts| counts.queue.as_str() == "out");
        assert_eq!(out.map_or(0, |counts| counts.waiting), requests);
    }
}

fn rolling_back(layer: IdempotencyLayerBuilder) -> IdempotencyLayerBuilder {
    layer.responses(ResponsePolicy::Everything)
}

fn committing(layer: IdempotencyLayerBuilder) -> IdempotencyLayerBuilder {
    layer.on_error_response(Writes::Commit)
}

async fn client_and_its_retry_get_the_response_to_a_caught_error<D: Driver>() {
    let Some(fixture) = Fixture::<D>::new(Isolation::ReadCommitted).await else { return };
    let commits = fixture.routes(committing);
    for routes in [&fixture.routes(|layer| layer), &commits, &fixture.accepting_routes()] {
        for sql in [TAKEN, DEFERRED] {
            assert_eq!(fixture.post_twice(routes, 422, sql).await, "422, 422 replayed", "{sql}");
        }
    }
    assert_eq!(
        fixture.post_twice(&fixture.routes(|layer| layer.mode(Mode::Off)), 422, TAKEN).await,
        "422, 422"
    );
    let everything = fixture.routes(|layer| committing(layer).responses(ResponsePolicy::Everything));
    assert_eq!(fixture.post_twice(&everything, 500, TAKEN).await, "500, 500");
    fixture.assert_committed(0).await;

    // A savepoint keeps the transaction usable, so it can be committed.
    let recovers = format!("SAVEPOINT s\n{TAKEN}\nROLLBACK TO s");
    assert_eq!(fixture.post_twice(&commits, 422, &recovers).await, "422, 422 replayed");
    fixture.assert_committed(1).await;
}

async fn error_response_rolls_back<D: Driver>() {
    // Above `READ COMMITTED`, the transaction locks the record in which the response is then stored.
    for isolation in [Isolation::ReadCommitted, Isolation::Serializable] {
        let Some(fixture) = Fixture::<D>::new(isolation).await else { return };
        let routes = fixture.routes(rolling_back);
        for (status, sql) in [(404, ""), (500, ""), (422, TAKEN), (500, TAKEN), (201, "")] {
            assert_eq!(
                fixture.post_twice(&routes, status, sql).await,
                format!("{status}, {status} replayed")
            );
        }
        fixture.assert_committed(1).await;
    }
}

async fn success_that_cannot_be_committed_is_a_500_whose_cause_is_named<D: Driver>() {
    let Some(fixture) = Fixture::<D>::new(Isolation::ReadCommitted).await else { return };
    for routes in [fixture.routes(rolling_back), fixture.routes(|layer| layer.mode(Mode::Off))] {
        for sql in [TAKEN, DEFERRED] {
            assert_eq!(fixture.post_twice(&routes, 201, sql).await, "500, 500", "{sql}");
        }
    }
    fixture.assert_committed(0).await;

    // A message handler's dead letter has this error too.
    let claim = claim(&fixture.store, "a").await;
    let mut tx = fixture.store.begin(&claim).await.unwrap();
    tx.run(fixture.schema.sql(TAKEN)).await.unwrap_err();
    let error = fixture.store.commit(tx, &claim, None).await.unwrap_err().to_string();
    assert!(error.contains("continued after a failed statement"), "{error}");
}

async fn response_to_a_lost_connection_is_not_stored<D: Driver>() {
    let Some(fixture) = Fixture::<D>::new(Isolation::ReadCommitted).await else { return };
    assert_eq!(fixture.post_twice(&fixture.routes(rolling_back), 422, DISCONNECTS).await, "503, 422");
    fixture.post_twice(&fixture.accepting_routes(), 500, DISCONNECTS).await;
    assert_eq!(fixture.schema.select_text("SELECT last_value::text FROM @.runs").await, "4");
}

test_every_driver!(
    client_and_its_retry_get_the_response_to_a_caught_error,
    error_response_rolls_back,
    success_that_cannot_be_committed_is_a_500_whose_cause_is_named,
    response_to_a_lost_connection_is_not_stored,
);

#[tokio::test]
async fn response_to_a_deadlock_is_not_stored() {
    let Some(fixture) = Fixture::<TokioPostgres>::new(Isolation::ReadCommitted).await else { return };
    let deadlock = "DO $$ BEGIN RAISE SQLSTATE '40P01'; END $$";
    assert_eq!(fixture.post_twice(&fixture.routes(rolling_back), 500, deadlock).await, "503, 503");
}
