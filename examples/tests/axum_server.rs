//! The axum server that mounts a service.

use einmal_services::wait::until_async;
use einmal_test_support::http::{fetch, post};
use einmal_test_support::service::{TIMEOUT, get};
use rustix::process::Signal;

use crate::web::{SECRET, send_payment, start};

#[tokio::test]
async fn axum_server_handles_each_request_once_across_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    for (round, effects) in ["ordered tea\nhandled evt_0\n", "handled evt_1\n"].into_iter().enumerate() {
        let (server, address) =
            start(env!("CARGO_BIN_EXE_axum_server"), "STORE", dir.path().to_str().unwrap());
        assert!(get(address, "/").await.1.ends_with("the shop"));
        assert!(get(address, "/orders").await.1.ends_with("the order form"));
        let order = fetch(address, post("/orders", "k1", "tea")).await;
        assert_eq!((&*order.body, order.is_replayed()), (&b"ordered tea"[..], round == 1));
        for number in [0, round] {
            assert_eq!(send_payment(address, number, SECRET).await.unwrap().status, 200);
        }
        let run = "einmal_handler_seconds_count{scope=\"webhook:stripe/shop\"} 1";
        until_async(run, TIMEOUT, async || get(address, "/internal/metrics").await.1.contains(run)).await;
        assert_eq!(get(address, "/internal/ready").await.0, 200);
        server.signal(Signal::TERM);
        assert_eq!(server.wait_for_exit(), (Some(0), effects.to_owned()));
    }
}
