//! Tests of logging in and out.

use axum::Router;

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
