//! Two servers that share one Redis.

use einmal_http::IdempotencyLayer;
use einmal_redis::{RedisConfig, RedisStore};
use einmal_services::redis::{Flavour, Server};
use futures_util::future::select;
use http::StatusCode;

use crate::common::{Work, ask, post, send, serve_payments};

#[tokio::test]
async fn one_key_sent_to_two_servers_at_once_runs_once() {
    for program in Flavour::ALL.into_iter().filter_map(Flavour::program_or_skip) {
        let folder = tempfile::tempdir().unwrap();
        let mut redis = Server::new(&program, folder.path(), &[]).unwrap();
        redis.start().unwrap();
        let work = Work::default();
        let serve = async || {
            let store = RedisStore::connect(RedisConfig::new(redis.address()).unwrap()).await.unwrap();
            serve_payments(IdempotencyLayer::builder(store).unscoped().build().unwrap(), &work).await
        };
        let servers = [serve().await, serve().await];

        for number in 1..=10 {
            let pay = |order| post("/pay", &format!("k{number}"), order);
            let [one, other] = servers.map(|server| send(server, pay("5 EUR")));
            // The handler is held, so the first answer is the copy's.
            let (copy, first) = select(one, other).await.factor_first();
            assert_eq!(copy.unwrap().status, StatusCode::CONFLICT);
            work.let_go(1);
            assert_eq!(first.await.unwrap().body, format!("effect {number}"));
            for server in servers {
                let again = ask(server, pay("5 EUR")).await;
                assert!(again.is_replayed() && again.body == format!("effect {number}"));
                assert_eq!(ask(server, pay("9 EUR")).await.status, StatusCode::UNPROCESSABLE_ENTITY);
            }
        }
        assert_eq!(*work.began.borrow(), 10);
    }
}
