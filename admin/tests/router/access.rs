//! Tests of access control: which requests are refused, and that they change nothing.

use std::net::SocketAddr;

use axum::Extension;
use axum::extract::ConnectInfo;
use axum::http::request::Builder;
use einmal_admin::{Access, Admin, Role};

use crate::fixture::{
    Fixture, NAME, READ_ONLY_TOKEN, SECRET, TOKEN, as_reader, get, post, send, unauthenticated, with_header,
};

const PAGES: [&str; 7] = [
    "/overview",
    "/letters",
    "/letter?letter=a",
    "/keys",
    "/search?id=x",
    "/message?scope=orders&id=a",
    "/audit",
];

/// Sends a valid confirmation of every action after modifying it with `tamper`, and expects `status` and no change.
async fn assert_every_action_is_refused(status: u16, tamper: impl Fn(Builder) -> Builder) {
    let fixture = Fixture::new().await;
    let (router, before) = (fixture.router(), fixture.state().await);
    for confirmation in fixture.confirmation_paths().await {
        let (path, body) = send(&router, get(&confirmation), "").await.confirm_request();
        assert_eq!(send(&router, tamper(post(&path)), &body).await.status, status, "{path}");
    }
    assert_eq!(fixture.state().await, before);
}

#[tokio::test]
async fn cross_site_post_is_refused() {
    let own = "http://localhost:7411";
    let foreign =
        ["", "null", "http://other.example", "http://localhost:7412", "http://localhost:7411.other.example"];
    for (site, origin) in
        foreign.map(|origin| ("", origin)).into_iter().chain([("cross-site", own), ("same-site", own)])
    {
        assert_every_action_is_refused(403, |request| {
            with_header(with_header(request, "sec-fetch-site", site), "origin", origin)
        })
        .await;
    }
    let (router, body) = (Fixture::new().await.router(), format!("token={TOKEN}"));
    assert_eq!(send(&router, unauthenticated("POST", "/login"), &body).await.status, 403);
    assert_eq!(
        send(&router, unauthenticated("POST", "/login").header("origin", own), &body).await.status,
        303
    );
}

#[tokio::test]
async fn get_request_changes_nothing() {
    let fixture = Fixture::new().await;
    let router = fixture.admin().show_payloads_to(Role::Operate).router().unwrap();
    let before = fixture.state().await;
    for confirmation in fixture.confirmation_paths().await {
        let (path, body) = send(&router, get(&confirmation), "").await.confirm_request();
        for method in ["GET", "HEAD"] {
            send(&router, post(&format!("{path}&{body}")).method(method), &body).await;
        }
    }
    for path in ["/look?letter=a", "/logout"] {
        assert_eq!(send(&router, get(path), "").await.status, 405);
    }
    assert_eq!(fixture.state().await, before);
}

#[tokio::test]
async fn read_only_role_can_view_but_not_change() {
    assert_every_action_is_refused(403, as_reader).await;
    let router = Fixture::new().await.router();
    for path in PAGES {
        let page = send(&router, as_reader(get(path)), "").await;
        assert!(page.status == 200 && page.text.contains(NAME), "{path}: {}", page.text);
        assert!(["move?", "decide?", "stop?"].iter().all(|link| !page.text.contains(link)), "{path}");
    }
}

#[tokio::test]
async fn missing_or_wrong_token_gets_401() {
    let router = Fixture::new().await.router();
    for given in ["", "Bearer ", "Bearer the-token-that-may-ac", TOKEN] {
        assert_every_action_is_refused(401, |request| with_header(request, "authorization", given)).await;
        for path in PAGES {
            assert_eq!(
                send(&router, with_header(get(path), "authorization", given), "").await.status,
                401,
                "{path}"
            );
        }
    }
}

#[tokio::test]
async fn only_loopback_and_allowed_hosts_are_served() {
    assert_every_action_is_refused(403, |request| with_header(request, "host", "other.example:7411")).await;
    let fixture = Fixture::new().await;
    let (loopback_only, with_allowed_host) =
        (fixture.router(), fixture.admin().host("Ops.example").router().unwrap());
    let (loopback_peer, remote_peer) = ("[::ffff:127.0.0.1]:1", "192.0.2.1:1");
    for (host, peer, statuses) in [
        ("localhost", loopback_peer, [200, 200]),
        ("127.0.0.1:1", loopback_peer, [200, 200]),
        ("[::1]:1", loopback_peer, [200, 200]),
        ("localhost", remote_peer, [403, 403]),
        ("ops.example:443", remote_peer, [403, 200]),
        ("other.example", loopback_peer, [403, 403]),
        ("localhost.other.example", loopback_peer, [403, 403]),
        ("other.example@localhost", loopback_peer, [403, 403]),
        ("", loopback_peer, [403, 403]),
    ] {
        for (router, status) in [&loopback_only, &with_allowed_host].into_iter().zip(statuses) {
            let request = with_header(get("/audit"), "host", host)
                .extension(ConnectInfo(peer.parse::<SocketAddr>().unwrap()));
            let page = send(router, request, "").await;
            assert_eq!(
                (page.status, page.text.contains(NAME)),
                (status, status == 200),
                "{host} from {peer}"
            );
        }
    }
}

#[tokio::test]
async fn login_sets_a_session_cookie_without_the_token() {
    let router = Fixture::new().await.router();
    let log_in = async |body: String| {
        send(&router, unauthenticated("POST", "/login").header("origin", "https://localhost:7411"), &body)
            .await
    };
    let wrong = log_in("token=the-token-that-is-wrong".to_owned()).await;
    assert_eq!((wrong.status, wrong.header("set-cookie")), (401, ""));
    assert_eq!(log_in(format!("token={TOKEN}&next=//other.example")).await.header("location"), "overview");

    let right = log_in(format!("token={READ_ONLY_TOKEN}&who=ada&next=letters%3Freason%3Dx")).await;
    assert_eq!(right.header("location"), "letters?reason=x");
    let (cookie, attributes) = right.header("set-cookie").split_once(';').unwrap();
    assert!(attributes.ends_with("HttpOnly; SameSite=Strict; Secure") && !cookie.contains(READ_ONLY_TOKEN));
    let with_cookie = async |path, cookie: String| {
        send(&router, unauthenticated("GET", path).header("cookie", cookie), "").await
    };
    assert!(with_cookie("/audit", format!("a=b; {cookie}")).await.text.contains("ada (read-only token)"));
    assert_eq!(with_cookie("/move?action=redrive", cookie.to_owned()).await.status, 403);
    assert_eq!(with_cookie("/audit", cookie.replacen('=', "=1", 1)).await.status, 401);
    assert!(send(&router, post("/logout"), "").await.header("set-cookie").contains("=; Max-Age=0"));
}

#[tokio::test]
async fn middleware_access_and_tokens_are_not_interchangeable() {
    let fixture = Fixture::new().await;
    let router = Admin::new(fixture.operator.clone(), NAME).behind_middleware().router().unwrap();
    assert_eq!(send(&router, get("/audit"), "").await.status, 403);

    let access = Access { who: "ada".to_owned(), role: Role::ReadOnly, payloads: true };
    assert_eq!(
        send(&fixture.router(), unauthenticated("GET", "/audit").extension(access.clone()), "").await.status,
        401
    );
    let router = router.layer(Extension(access));
    assert!(send(&router, post("/look?letter=a"), "").await.text.contains(SECRET));
    assert_eq!(send(&router, post("/move?action=archive"), "").await.status, 403);
    assert_eq!(fixture.operator.audit(1).await.unwrap().pop().unwrap().actor.who, "ada");
}

#[tokio::test]
async fn viewing_payloads_needs_permission_and_is_audited() {
    let fixture = Fixture::new().await;
    let (router, before) =
        (fixture.admin().show_payloads_to(Role::Operate).router().unwrap(), fixture.state().await);
    let by_value = format!("/letters?header=card&value={SECRET}");
    for request in [post("/look?letter=a"), get(&by_value), get("/move?action=archive&header=card&value=x")] {
        assert_eq!(send(&fixture.router(), request, "").await.status, 403);
    }
    assert_eq!(send(&router, as_reader(post("/look?letter=a")), "").await.status, 403);
    for path in PAGES.into_iter().chain(["/letters?header=card"]) {
        assert!(!send(&router, get(path), "").await.text.contains(SECRET), "{path}");
    }
    assert_eq!(fixture.state().await, before);

    assert!(send(&router, get(&by_value), "").await.text.contains(r#"id="total">2<"#));
    assert_eq!(send(&router, post("/look?letter=a"), "").await.text.matches(SECRET).count(), 2);
    let entry = fixture.operator.audit(1).await.unwrap().pop().unwrap();
    assert_eq!((&*entry.action, entry.key), ("look", Some(crate::fixture::key("a"))));
}

#[tokio::test]
async fn oversized_form_gets_413() {
    let (router, body) = (Fixture::new().await.router(), "x".repeat(20_000));
    for path in ["/login", "/move?action=archive"] {
        assert_eq!(send(&router, post(path), &body).await.status, 413);
    }
}

#[tokio::test]
async fn every_response_has_security_headers() {
    let router = Fixture::new().await.router();
    for request in [
        get("/audit"),
        get("/live.js"),
        get("/move"),
        unauthenticated("GET", "/audit"),
        unauthenticated("POST", "/move"),
    ] {
        let reply = send(&router, request, "").await;
        let policy = reply.header("content-security-policy");
        assert!(policy.contains("default-src 'none'") && policy.contains("frame-ancestors 'none'"));
        assert!(!policy.contains("unsafe"));
        assert_eq!(
            [reply.header("x-content-type-options"), reply.header("cache-control")],
            ["nosniff", "no-store"]
        );
    }
}

#[tokio::test]
async fn invalid_settings_are_rejected_without_revealing_the_token() {
    let fixture = Fixture::new().await;
    let new = |name| Admin::new(fixture.operator.clone(), name);
    for (admin, field) in [
        (new(NAME), "token"),
        (new(NAME).token("too-short"), "token"),
        (new(NAME).token(TOKEN).read_only_token(TOKEN), "token"),
        (new(NAME).token(TOKEN).behind_middleware(), "token"),
        (new(NAME).behind_middleware().show_payloads_to(Role::Operate), "show_payloads_to"),
        (new(NAME).token(TOKEN).host("https://ops.example/"), "host"),
        (new(NAME).token(TOKEN).host("*"), "host"),
        (new(" ").token(TOKEN), "name"),
    ] {
        let (shown, error) = (format!("{admin:?}"), admin.router().unwrap_err());
        assert_eq!(error.field(), field, "{shown}");
        assert!([TOKEN, "too-short"].iter().all(|token| !format!("{shown}{error:?}").contains(token)));
    }
}
