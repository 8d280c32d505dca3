//! Tests of logging in and out.

use std::time::Duration;

use axum::Router;
use einmal_testkit::Fault;

use crate::fixture::{Fixture, Reply, TOKEN, send, unauthenticated};

async fn log_in(router: &Router, fields: &str) -> Reply {
    let request = unauthenticated("POST", "/login").header("sec-fetch-site", "same-origin");
    send(router, request, &format!("token={TOKEN}&{fields}")).await
}

#[tokio::test]
async fn login_returns_to_a_link_with_a_hyphen() {
    let router = Fixture::new().await.router();
    for page in ["run-now", "dead-letter", "retry-group", "dead-letter-group"] {
        let reply = log_in(&router, &format!("next={page}%3Fqueue%3Dout")).await;
        assert_eq!(reply.header("location"), format!("{page}?queue=out"));
    }
}

/// Logs in, and returns the cookie as a browser would send it.
async fn start_session(router: &Router, who: &str) -> String {
    let reply = log_in(router, &format!("who={who}")).await;
    reply.header("set-cookie").split_once(';').unwrap().0.to_owned()
}

async fn log_out(router: &Router, cookie: &str) {
    let request = unauthenticated("POST", "/logout").header("sec-fetch-site", "same-origin");
    assert_eq!(send(router, request.header("cookie", cookie), "").await.status, 303);
}

/// Requests a page whose handler does not call the store.
async fn is_accepted(router: &Router, cookie: &str) -> bool {
    send(router, unauthenticated("GET", "/pause").header("cookie", cookie), "").await.status != 401
}

#[tokio::test(start_paused = true)]
async fn logout_ends_only_its_own_session_on_every_replica() {
    let fixture = Fixture::new().await;
    let replicas = [fixture.router(), fixture.router()];
    let ended = start_session(&replicas[0], "ada").await;
    let other = start_session(&replicas[0], "grace").await;
    assert!(is_accepted(&replicas[1], &ended).await);
    log_out(&replicas[0], &ended).await;
    for replica in &replicas {
        assert!(!is_accepted(replica, &ended).await);
        assert!(!is_accepted(replica, &format!("{ended}=")).await);
        assert!(is_accepted(replica, &other).await);
    }
    fixture.faults.down(true);
    assert!(!is_accepted(&replicas[1], &ended).await);
}

#[tokio::test(start_paused = true)]
async fn failing_store_blocks_neither_login_nor_logout() {
    for failure in ["unavailable", "read-only", "hanging"] {
        let fixture = Fixture::new().await;
        let router = fixture.router();
        match failure {
            "unavailable" => fixture.faults.down(true),
            "read-only" => fixture.faults.settles_down(true),
            _ => fixture.faults.seeded(1, 1.0, &[Fault::HangBefore]),
        }
        let visit = async {
            let cookie = start_session(&router, "ada").await;
            assert!(is_accepted(&router, &cookie).await, "{failure}");
            log_out(&router, &cookie).await;
            assert!(!is_accepted(&router, &cookie).await, "{failure}");
        };
        tokio::time::timeout(Duration::from_secs(10), visit).await.unwrap();
    }
}

#[tokio::test]
async fn logout_without_a_valid_session_does_not_call_the_store() {
    let fixture = Fixture::new().await;
    let router = fixture.router();
    let cookie = start_session(&router, "ada").await;
    fixture.faults.down(true);
    log_out(&router, &cookie.replacen('=', "=1", 1)).await;
    assert_eq!(fixture.faults.total(), 0);
}
