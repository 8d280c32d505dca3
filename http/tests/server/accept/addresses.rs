//! The two addresses of an operation.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use super::*;

#[tokio::test]
async fn they_are_there_on_every_process_and_for_their_caller_alone() {
    let bench = Bench::new();
    let (one, other) =
        (bench.serve(bench.layer(), accept()).await, bench.serve(bench.layer(), accept()).await);
    let accepted = one.ask(post("/reports", "k1", "")).await;
    let (status, result) = addresses(&accepted);
    assert_eq!(json(&other.get(status).await)["status"], "running");
    assert_eq!(addresses(&other.get(&format!("{result}/")).await), (status, result));

    let of_bob = other.ask(with(post("/reports", "k1", ""), "x-tenant", "bob")).await;
    assert_ne!(addresses(&of_bob).0, status);
    for (method, address) in [("GET", status), ("GET", result), ("DELETE", status)] {
        assert_eq!(other.ask(with(at(method, address), "x-tenant", "bob")).await.code(), "operation-unknown");
        assert_eq!(other.ask(with(at(method, address), "x-tenant", "nobody")).await.code(), "unauthorized");
    }
    assert_eq!(json(&one.get(status).await).get("cancel_requested"), None);
    let refused = one.ask(at("DELETE", result)).await;
    assert_eq!(
        (refused.status, refused.header("allow")),
        (StatusCode::METHOD_NOT_ALLOWED, Some("GET, HEAD"))
    );
}

#[tokio::test]
async fn to_know_the_key_is_not_to_know_the_address() {
    let (bench, elsewhere) = (Bench::new(), Bench::new());
    let server = bench.serve(bench.layer(), accept()).await;
    let accepted = server.ask(post("/reports", "k1", "")).await;
    addresses(&server.ask(post("/reports", "k2", "")).await);
    let in_another_store =
        elsewhere.serve(elsewhere.layer(), accept()).await.ask(post("/reports", "k1", "")).await;
    let mut name = URL_SAFE_NO_PAD.decode(addresses(&accepted).0.rsplit('/').next().unwrap()).unwrap();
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
        .chain([addresses(&in_another_store).0])
    {
        assert_eq!(server.get(address).await.code(), "operation-unknown", "{address}");
    }
}

#[tokio::test]
async fn they_stay_however_long_the_work_waits_and_for_a_day_after_its_end() {
    const DAY: Duration = Duration::from_secs(24 * 3600);
    let bench = Bench::new();
    let mut server =
        bench.serve(bench.layer(), Accept::new("reports", " https://api.example.com/operations/ ")).await;
    let accepted = server.ask(with(post("/reports", "k1", ""), "prefer", "respond-async")).await;
    let result = addresses(&accepted).1.strip_prefix("https://api.example.com").unwrap();
    assert!(!result.contains("//"));
    bench.clock.advance(30 * DAY);
    addresses(&server.get(result).await);
    bench.work.let_go(1);
    let working = server.work();
    server.end(&accepted).await;
    server.stop.cancel();
    working.await.unwrap();
    bench.clock.advance(DAY - SECOND);
    assert_eq!(server.get(result).await.status, StatusCode::CREATED);
    bench.clock.advance(SECOND);
    assert_eq!(server.get(result).await.code(), "operation-unknown");
}

#[tokio::test]
async fn the_client_follows_them_to_the_final_response() {
    let bench = Bench::new();
    let server = bench.working(accept()).await;
    let client = reqwest_middleware::ClientBuilder::new(reqwest::Client::new())
        .with(einmal_http::client::SameKey::default())
        .build();
    let request =
        client.post(format!("http://{}/reports", server.address)).header("x-tenant", "bob").body("fails");
    let let_go = async {
        bench.work.wait_began(1).await;
        bench.work.let_go(1);
    };
    let response = tokio::join!(request.send(), let_go).0.unwrap();
    assert_eq!(
        (response.status(), response.text().await.unwrap()),
        (StatusCode::BAD_GATEWAY, "failure 1".to_owned())
    );
}
