//! Tests of a logged-in user's work across a restart, an outage and an expired session, also under a path prefix.

use std::time::Duration;

use axum::Router;
use axum::http::request::Builder;
use einmal::operator::RedriveState;
use einmal_admin::Admin;
use einmal_testkit::ManualClock;

use crate::fixture::{Fixture, NAME, READ_ONLY_TOKEN, Reply, TOKEN, key, open, send, unauthenticated};

/// A user who is authenticated only by a session cookie.
struct Session {
    cookie: String,
    /// The path at which the router is mounted.
    prefix: &'static str,
    /// Where the login led.
    location: String,
}

impl Session {
    async fn log_in(router: &Router, prefix: &'static str, form: &str) -> Self {
        let request = unauthenticated("POST", &format!("{prefix}/login"));
        let reply = send(router, request.header("sec-fetch-site", "same-origin"), form).await;
        assert_eq!(reply.status, 303);
        let (cookie, _) = reply.header("set-cookie").split_once(';').unwrap();
        Self { cookie: cookie.to_owned(), prefix, location: reply.header("location").to_owned() }
    }

    fn request(&self, method: &str, path: &str) -> Builder {
        let request = unauthenticated(method, &format!("{}{path}", self.prefix));
        request.header("cookie", &self.cookie).header("sec-fetch-site", "same-origin")
    }

    async fn get(&self, router: &Router, path: &str) -> Reply {
        send(router, self.request("GET", path), "").await
    }

    /// Submits the form of a confirmation page.
    async fn submit(&self, router: &Router, confirmation: &Reply) -> Reply {
        let (path, body) = confirmation.confirm_request();
        send(router, self.request("POST", &path), &body).await
    }

    async fn confirm(&self, router: &Router, path: &str) -> Reply {
        self.submit(router, &self.get(router, path).await).await
    }
}

fn as_ada() -> String {
    format!("token={TOKEN}&who=ada")
}

/// `redrive_started_in_browser_survives_killed_workers` restarts the workers instead.
#[tokio::test(start_paused = true)]
async fn session_form_and_redrive_survive_restarts_of_the_admin_server() {
    let fixture = Fixture::new().await;
    // Each call of `router` builds a server that remembers nothing.
    let session = Session::log_in(&fixture.router(), "", &as_ada()).await;
    let confirmation = session.get(&fixture.router(), "/move?action=redrive").await;
    assert_eq!(session.submit(&fixture.router(), &confirmation).await.status, 303);
    let find =
        async || fixture.operator.redrives().await.unwrap().into_iter().find(|one| one.total == 2).unwrap();
    let id = find().await.id;

    // A progress page reloads with the ID of a task that the new server does not know.
    let restarted = fixture.router();
    let before = fixture.state().await;
    assert_eq!(session.get(&restarted, "/move?action=redrive&task=1f").await.status, 200);
    assert_eq!(fixture.state().await, before);

    session.get(&restarted, "/overview").await.assert_shows(&[&id, "by ada (token)"]);
    assert_eq!(session.confirm(&restarted, &format!("/stop?redrive={id}")).await.status, 303);
    assert_eq!(find().await.state, RedriveState::Stopped);
}

#[tokio::test(start_paused = true)]
async fn action_during_an_outage_gets_503_and_works_afterwards_in_the_same_session() {
    let fixture = Fixture::new().await;
    let router = fixture.router();
    let session = Session::log_in(&router, "", &as_ada()).await;
    let before = fixture.state().await;
    for path in fixture.confirmation_paths().await {
        let confirmation = session.get(&router, &path).await;
        fixture.faults.down(true);
        let refused = session.submit(&router, &confirmation).await;
        fixture.faults.down(false);
        assert_eq!(refused.status, 503, "{path}");
        refused.assert_shows(&["The store is unavailable", "It is safe to retry."]);
    }
    assert_eq!(fixture.state().await, before);

    assert_eq!(session.confirm(&router, "/decide?scope=orders&id=done&action=forget").await.status, 303);
    assert!(fixture.operator.key(&key("done")).await.unwrap().is_none());
}

#[tokio::test]
async fn session_of_the_read_only_token_cannot_submit_an_operators_form() {
    let fixture = Fixture::new().await;
    let router = fixture.router();
    let session = Session::log_in(&router, "", &format!("token={READ_ONLY_TOKEN}")).await;
    let before = fixture.state().await;
    for path in fixture.confirmation_paths().await {
        let refused = session.submit(&router, &open(&router, &path).await).await;
        assert_eq!(refused.status, 403, "{path}");
        refused.assert_shows(&["You have read-only access."]);
    }
    assert_eq!(fixture.state().await, before);
}

#[tokio::test(start_paused = true)]
async fn expired_session_changes_nothing_and_a_new_login_returns_to_the_page() {
    let fixture = Fixture::new().await;
    let clock = ManualClock::new();
    clock.set_wall(fixture.operator.now());
    let operator = fixture.operator.clone().with_clock(clock.shared());
    let router = Admin::new(operator, NAME).token(TOKEN).router().unwrap();
    let session = Session::log_in(&router, "", &as_ada()).await;
    let before = fixture.state().await;

    clock.advance(Duration::from_secs(12 * 3600 - 1));
    let confirmation = session.get(&router, "/decide?scope=orders&id=done&action=forget").await;
    clock.advance(Duration::from_secs(1));
    let refused = session.submit(&router, &confirmation).await;
    assert_eq!((refused.status, fixture.state().await), (401, before));
    refused.assert_shows(&["Log in", "Nothing was done, because your session has ended"]);

    let prompt = session.get(&router, "/keys?state=completed").await;
    assert_eq!(prompt.status, 401);
    let next = prompt.after(r#"name="next" value=""#).split('"').next().unwrap();
    let session = Session::log_in(&router, "", &format!("{}&next={next}", as_ada())).await;
    assert_eq!(session.location, "keys?state=completed");
    assert_eq!(session.get(&router, "/keys?state=completed").await.status, 200);
}

#[tokio::test(start_paused = true)]
async fn login_action_and_logout_stay_under_the_prefix() {
    let fixture = Fixture::new().await;
    let router = Router::new().nest_service("/ops/admin", fixture.router());
    let session = Session::log_in(&router, "/ops/admin", &as_ada()).await;
    assert_eq!(session.location, "overview");

    let archived = session.confirm(&router, "/move?action=archive").await;
    assert!(archived.header("location").starts_with("letters"), "{:?}", archived.headers);
    assert!(fixture.dead_letter_ids(false).await.is_empty());
    let list = session.get(&router, &format!("/{}", archived.header("location"))).await;
    assert_eq!(list.status, 200);

    let logout = send(&router, session.request("POST", "/logout"), "").await;
    assert_eq!(logout.header("location"), "overview");
}
