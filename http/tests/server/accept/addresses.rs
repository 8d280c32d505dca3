//! Tests of the status and result addresses of an operation: who can use them, and for how long.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use super::*;

#[tokio::test]
async fn addresses_work_on_every_process_but_only_for_their_caller() {
    let fixture = Fixture::new();
    let (one, other) =
        (fixture.serve(fixture.layer(), accept()).await, fixture.serve(fixture.layer(), accept()).await);
    let accepted = one.fetch(post("/reports", "k1", "")).await;
    let (status, result) = expect_accepted(&accepted);
    assert_eq!(json(&other.get(status).await)["status"], "running");
    assert_eq!(expect_accepted(&other.get(&format!("{result}/")).await), (status, result));

    let for_bob = other.fetch(with_header(post("/reports", "k1", ""), "x-tenant", "bob")).await;
    assert_ne!(expect_accepted(&for_bob).0, status);
    for (method, address) in [("GET", status), ("GET", result), ("DELETE", status)] {
        assert_eq!(
            other.fetch(with_header(empty_request(method, address), "x-tenant", "bob")).await.code(),
            "operation-unknown"
        );
        assert_eq!(
            other.fetch(with_header(empty_request(method, address), "x-tenant", "nobody")).await.code(),
            "unauthorized"
        );
    }
    assert_eq!(json(&one.get(status).await).get("cancel_requested"), None);
    let refused = one.fetch(empty_request("DELETE", result)).await;
    assert_eq!(
        (refused.status, refused.header("allow")),
        (StatusCode::METHOD_NOT_ALLOWED, Some("GET, HEAD"))
    );
}

#[tokio::test]
async fn address_cannot_be_derived_from_the_key() {
    let (fixture, elsewhere) = (Fixture::new(), Fixture::new());
    let server = fixture.serve(fixture.layer(), accept()).await;
    let accepted = server.fetch(post("/reports", "k1", "")).await;
    expect_accepted(&server.fetch(post("/reports", "k2", "")).await);
    let in_another_store =
        elsewhere.serve(elsewhere.layer(), accept()).await.fetch(post("/reports", "k1", "")).await;
    let mut name = URL_SAFE_NO_PAD.decode(expect_accepted(&accepted).0.rsplit('/').next().unwrap()).unwrap();
    *name.last_mut().unwrap() = b'2';
    let made_up = [
        URL_SAFE_NO_PAD.encode(name),
        URL_SAFE_NO_PAD.encode("k1"),
        "k1".to_owned(),
        "%ff".to_owned(),
        "result".to_owned(),
    ];
    for address in made_up
        .map(|name| format!("/operations/{name}"))
        .iter()
        .map(String::as_str)
        .chain([expect_accepted(&in_another_store).0])
    {
        assert_eq!(server.get(address).await.code(), "operation-unknown", "{address}");
    }
}

#[tokio::test]
async fn addresses_expire_eight_days_after_the_operation_ends() {
    const DAY: Duration = Duration::from_secs(24 * 3600);
    let fixture = Fixture::new();
    let mut server =
        fixture.serve(fixture.layer(), Accept::new("reports", " https://api.example.com/operations/ ")).await;
    let accepted = server.fetch(with_header(post("/reports", "k1", ""), "prefer", "respond-async")).await;
    let result = expect_accepted(&accepted).1.strip_prefix("https://api.example.com").unwrap();
    assert!(!result.contains("//"));
    fixture.clock.advance(30 * DAY);
    expect_accepted(&server.get(result).await);
    fixture.work.release(1);
    let worker = server.start_worker();
    server.final_status(&accepted).await;
    server.stop.cancel();
    worker.await.unwrap();
    fixture.clock.advance(8 * DAY - SECOND);
    assert_eq!(server.get(result).await.status, StatusCode::CREATED);
    fixture.clock.advance(SECOND);
    assert_eq!(server.get(result).await.code(), "operation-unknown");
}

#[tokio::test]
async fn client_polls_the_address_until_the_final_response() {
    let fixture = Fixture::new();
    let server = fixture.with_worker(accept().retries(1, einmal::Backoff::default())).await;
    let client = reqwest_middleware::ClientBuilder::new(reqwest::Client::new())
        .with(einmal_http::client::SameKey::default())
        .build();
    let request =
        client.post(format!("http://{}/reports", server.address)).header("x-tenant", "bob").body("fails");
    let release = async {
        fixture.work.wait_started(1).await;
        fixture.work.release(1);
    };
    let response = tokio::join!(request.send(), release).0.unwrap();
    assert_eq!(
        (response.status(), response.text().await.unwrap()),
        (StatusCode::BAD_GATEWAY, "failure 1".to_owned())
    );
}
