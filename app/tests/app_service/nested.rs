//! The routes of a started service under axum's `nest`.

use einmal::MemoryStore;
use einmal_app::Service;
use einmal_app::api::{Accept, Api};
use einmal_app::axum::extract::OriginalUri;
use einmal_app::axum::{Router, routing};
use einmal_test_support::http::{fetch, post, serve};

use crate::common::{get, response, send};

fn api(path: &str) -> Api {
    let echo = routing::post(async |OriginalUri(uri): OriginalUri| format!("sent to {uri}"));
    Api::new(Router::new().route(path, echo)).unscoped()
}

#[tokio::test]
async fn request_for_one_account_never_gets_the_response_of_another() {
    let service = Service::builder(MemoryStore::default())
        .api(api("/pay"))
        .api(api("/export").long_running(Accept::new("exports", "/operations")));
    let (einmal, _running) = service.start().await.unwrap();
    let address = serve(Router::new().nest("/accounts/{id}", einmal.routes())).await;
    for route in ["pay", "export"] {
        let call = |account| fetch(address, post(&format!("/accounts/{account}/{route}"), route, "100"));
        assert!(call(1).await.status.is_success());
        assert_eq!(call(2).await.status, 422, "{route}");
        assert!(call(1).await.status.is_success());
    }
}

#[tokio::test]
async fn nested_operation_is_polled_under_its_prefix_and_sees_its_whole_path() {
    let api = api("/export").long_running(Accept::new("exports", "/operations"));
    let (einmal, _running) = Service::builder(MemoryStore::default()).api(api).start().await.unwrap();
    let address = serve(Router::new().nest("/accounts/{id}", einmal.routes())).await;
    let accepted = fetch(address, post("/accounts/1/export?all", "k", "")).await;
    let location = accepted.header("location").unwrap();
    assert!(location.starts_with("/accounts/1/operations/"), "{location}");
    let (_, result) = response(send(address, &format!("GET {location}"), "prefer: wait=60\r\n").await).await;
    assert!(result.ends_with("sent to /accounts/1/export?all"), "{result}");
    let (_, status) = get(address, accepted.header("operation-location").unwrap()).await;
    assert!(status.contains(&format!("\"result\":\"{location}\"")), "{status}");
}

#[tokio::test]
async fn public_address_of_operations_gets_no_prefix() {
    for (api, expected) in [
        (api("/x").long_running(Accept::new("x", "/v1/polls")).operations_at("/polls"), "/v1/polls/"),
        (api("/x").long_running(Accept::new("x", "https://api.example/polls")), "https://api.example/polls/"),
    ] {
        let (einmal, _running) = Service::builder(MemoryStore::default()).api(api).start().await.unwrap();
        let address = serve(Router::new().nest("/v1", einmal.routes())).await;
        let accepted = fetch(address, post("/v1/x", "k", "")).await;
        assert!(accepted.header("location").unwrap().starts_with(expected), "{accepted:?}");
    }
}
