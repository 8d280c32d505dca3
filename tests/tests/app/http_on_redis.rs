//! Tests of two servers that share one Redis store.

use axum::Router;
use einmal_http::{Accept, Accepting, IdempotencyLayer, Respond};
use einmal_redis::{RedisConfig, RedisStore};
use einmal_services::redis::{Flavour, Server};
use futures_util::future::select;
use http::{Request, StatusCode};
use http_body_util::Full;
use tokio_util::sync::CancellationToken;

use crate::http_common::{GatedHandler, fetch, post, send, serve, serve_payments};

#[tokio::test]
async fn key_sent_to_two_servers_concurrently_runs_once() {
    for program in Flavour::ALL.into_iter().filter_map(Flavour::program_or_skip) {
        let folder = tempfile::tempdir().unwrap();
        let mut redis = Server::new(&program, folder.path(), &[]).unwrap();
        redis.start().unwrap();
        let work = GatedHandler::default();
        let serve = async || {
            let store = RedisStore::connect(RedisConfig::new(redis.address()).unwrap()).await.unwrap();
            serve_payments(IdempotencyLayer::builder(store).unscoped().build().unwrap(), &work).await
        };
        let servers = [serve().await, serve().await];

        for number in 1..=10 {
            let pay = |order| post("/pay", &format!("k{number}"), order);
            let [one, other] = servers.map(|server| send(server, pay("5 EUR")));
            // The handler is blocked, so the first response to arrive is the duplicate's.
            let (duplicate, first) = select(one, other).await.factor_first();
            assert_eq!(duplicate.unwrap().status, StatusCode::CONFLICT);
            work.release(1);
            assert_eq!(first.await.unwrap().body, format!("effect {number}"));
            for server in servers {
                let again = fetch(server, pay("5 EUR")).await;
                assert!(again.is_replayed() && again.body == format!("effect {number}"));
                assert_eq!(fetch(server, pay("9 EUR")).await.status, StatusCode::UNPROCESSABLE_ENTITY);
            }
        }
        assert_eq!(*work.started.borrow(), 10);
    }
}

#[tokio::test]
async fn request_accepted_by_one_server_runs_on_another_and_both_serve_the_result() {
    for program in Flavour::ALL.into_iter().filter_map(Flavour::program_or_skip) {
        let folder = tempfile::tempdir().unwrap();
        let mut redis = Server::new(&program, folder.path(), &[]).unwrap();
        redis.start().unwrap();
        let (work, address) = (GatedHandler::default(), redis.address());
        let server = async || {
            let (store, work) =
                (RedisStore::connect(RedisConfig::new(&address).unwrap()).await.unwrap(), work.clone());
            let pay =
                Router::new().route("/pay", axum::routing::post(async move || work.run().await.to_string()));
            let accept = Accept::new("pay", "/operations").respond(Respond::AtOnce);
            let built = IdempotencyLayer::builder(store)
                .unscoped()
                .build_accepting(accept, |layer| pay.route_layer(layer));
            let Accepting { routes, operations, worker, .. } = built.unwrap();
            (serve(routes.nest_service("/operations", operations)).await, worker)
        };
        let (one, _idle) = server().await;
        let accepted = fetch(one, post("/pay", "k", "5 EUR")).await;
        assert_eq!(accepted.status, StatusCode::ACCEPTED);

        // Restart Redis. The 202 guarantees that the request survives this.
        redis.start().unwrap();
        let (other, worker) = server().await;
        work.release(1);
        let results = async {
            for server in [other, one] {
                let get = Request::get(accepted.header("location").unwrap()).header("prefer", "wait=600");
                let result = fetch(server, get.body(Full::default()).unwrap()).await;
                assert_eq!((result.status, &*result.body), (StatusCode::OK, &b"1"[..]));
            }
        };
        tokio::select! {
            () = results => assert_eq!(*work.started.borrow(), 1),
            ended = worker.run(CancellationToken::new()) => panic!("{ended:?}"),
        }
    }
}
