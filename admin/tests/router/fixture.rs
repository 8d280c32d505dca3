//! The test fixture: a store with dead letters, and helpers that send requests to its admin router.

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::request::Builder;
use axum::http::{HeaderMap, Request};
use einmal::claim::{ClaimAnswer, ClaimRequest, Token};
use einmal::operator::{Actor, Filter, Operator, Reading, RedriveOptions};
use einmal::{DedupKey, DedupStoreExt, Delivery, MemoryStore, MessageId, Policy, Position, Scope};
use einmal_admin::Admin;
use einmal_testkit::{Faults, FaultyStore};
use tower::ServiceExt;

pub(crate) const NAME: &str = "orders-in-production";
pub(crate) const TOKEN: &str = "the-token-that-may-act";
pub(crate) const READ_ONLY_TOKEN: &str = "the-token-that-may-look";
pub(crate) const SECRET: &str = "hush-hush";

pub(crate) struct Fixture {
    pub(crate) store: MemoryStore,
    pub(crate) operator: Operator,
    pub(crate) faults: Faults,
}

pub(crate) fn key(id: &str) -> DedupKey {
    DedupKey::new(Scope::new("orders").unwrap(), MessageId::new(id).unwrap())
}

impl Fixture {
    /// Creates a store with the dead letters `a` and `b`, the archived dead letter `old`, the completed key `done`,
    /// and a waiting redrive.
    pub(crate) async fn new() -> Self {
        let store = MemoryStore::default();
        let faulty = FaultyStore::new(store.clone());
        let fixture = Self { store, faults: faulty.faults(), operator: Operator::new(faulty) };
        let (operator, actor) = (&fixture.operator, Actor::new("test", ""));
        fixture.add_dead_letter("old", "parked", &[]).await;
        operator.archive(&operator.select(&Filter::default()).await.unwrap(), &actor).await.unwrap();
        fixture.add_dead_letter("a", "attempts", &[]).await;
        let first = operator.select(&Filter::default()).await.unwrap();
        operator.redrive(&first, &RedriveOptions::default(), &actor).await.unwrap();
        fixture.add_dead_letter("b", "attempts", &[]).await;
        fixture.complete("done").await;
        fixture
    }

    pub(crate) async fn add_dead_letter(&self, id: &str, reason: &str, extra_fields: &[(&str, &str)]) {
        self.add_with_payload(id, reason, extra_fields, format!("payload {SECRET}").as_bytes()).await;
    }

    pub(crate) async fn add_with_payload(
        &self,
        id: &str,
        reason: &str,
        extra_fields: &[(&str, &str)],
        payload: &[u8],
    ) {
        let einmal_headers = [
            ("einmal-scope", "orders"),
            ("einmal-id", id),
            ("einmal-letter-id", id),
            ("einmal-reason", reason),
        ];
        let headers = einmal_headers
            .iter()
            .chain(&[("card", SECRET), ("einmal-last-at", "1000000")])
            .chain(extra_fields);
        let headers = headers.map(|(name, value)| ((*name).into(), Some(value.to_string().into())));
        let dead_letter = Delivery::new(Position::in_log("dead", 0, 0), Some(payload.to_vec().into()));
        self.operator
            .collect(&[dead_letter.with_headers(headers.collect())], None, Reading::Moves)
            .await
            .unwrap();
    }

    pub(crate) async fn claim(&self, id: &str) -> ClaimAnswer {
        let (token, rules) = (Token::random(), Policy::default().rules());
        let request =
            ClaimRequest { key: key(id), token, fingerprint: None, rules, started: true, group: None };
        self.store.claim(request).await.unwrap()
    }

    pub(crate) async fn complete(&self, id: &str) {
        let ClaimAnswer::Acquired(claim) = self.claim(id).await else { panic!("{id} is already claimed") };
        let _ = self.store.complete(&claim, None).await.unwrap();
    }

    pub(crate) fn admin(&self) -> Admin {
        Admin::new(self.operator.clone(), NAME).token(TOKEN).read_only_token(READ_ONLY_TOKEN)
    }

    pub(crate) fn router(&self) -> Router {
        self.admin().router().unwrap()
    }

    /// Returns the IDs of the archived dead letters, or of the unarchived ones if `archived` is `false`.
    pub(crate) async fn dead_letter_ids(&self, archived: bool) -> Vec<String> {
        let dead_letters =
            self.operator.dead_letters(&Filter { archived, ..Filter::default() }, 100).await.unwrap();
        dead_letters.into_iter().map(|dead_letter| dead_letter.id).collect()
    }

    /// Returns a snapshot of everything that an action can change.
    pub(crate) async fn state(&self) -> String {
        let done = self.operator.key(&key("done")).await.unwrap().map(|key| (key.state, key.generation));
        let (audit, redrives) =
            (self.operator.audit(100).await.unwrap(), self.operator.redrives().await.unwrap());
        format!(
            "{:?}",
            (self.dead_letter_ids(false).await, self.dead_letter_ids(true).await, done, audit, redrives)
        )
    }

    /// Returns the path of every action's confirmation page.
    pub(crate) async fn confirmation_paths(&self) -> Vec<String> {
        let moves = ["redrive", "archive", "unarchive&archived=1", "delete&archived=1"];
        let decisions = ["forget", "force", "fail", "release"];
        let stop =
            self.operator.redrives().await.unwrap().pop().map(|one| format!("/stop?redrive={}", one.id));
        let decisions = decisions.map(|action| format!("/decide?scope=orders&id=done&action={action}"));
        moves
            .map(|action| format!("/move?action={action}"))
            .into_iter()
            .chain(decisions)
            .chain(stop)
            .collect()
    }
}

/// Builds a request with only a `host` header.
pub(crate) fn unauthenticated(method: &str, path: &str) -> Builder {
    Request::builder().method(method).uri(path).header("host", "localhost:7411")
}

/// Builds a GET with the token that may perform every action.
pub(crate) fn get(path: &str) -> Builder {
    with_header(unauthenticated("GET", path), "authorization", &format!("Bearer {TOKEN}"))
}

pub(crate) fn post(path: &str) -> Builder {
    get(path).method("POST").header("sec-fetch-site", "same-origin")
}

pub(crate) fn as_reader(request: Builder) -> Builder {
    with_header(request, "authorization", &format!("Bearer {READ_ONLY_TOKEN}"))
}

/// Replaces a header. An empty value removes it.
pub(crate) fn with_header(mut request: Builder, name: &'static str, value: &str) -> Builder {
    request.headers_mut().unwrap().remove(name);
    if value.is_empty() { request } else { request.header(name, value) }
}

pub(crate) struct Reply {
    pub(crate) status: u16,
    pub(crate) headers: HeaderMap,
    pub(crate) text: String,
    pub(crate) bytes: Vec<u8>,
}

pub(crate) async fn send(router: &Router, request: Builder, body: &str) -> Reply {
    let response = router.clone().oneshot(request.body(Body::from(body.to_owned())).unwrap()).await.unwrap();
    let (head, body) = response.into_parts();
    let bytes = to_bytes(body, usize::MAX).await.unwrap().to_vec();
    let text = String::from_utf8_lossy(&bytes).into_owned();
    Reply { status: head.status.as_u16(), headers: head.headers, text, bytes }
}

/// Loads a page that must exist.
pub(crate) async fn open(router: &Router, path: &str) -> Reply {
    let page = send(router, get(path), "").await;
    assert_eq!(page.status, 200, "{path}: {}", page.visible());
    page
}

/// Follows the redirect of an action, with the cookie that carries its notice.
pub(crate) async fn follow(router: &Router, redirect: &Reply) -> Reply {
    let (cookie, _) = redirect.header("set-cookie").split_once(';').unwrap();
    send(router, get(&format!("/{}", redirect.header("location"))).header("cookie", cookie), "").await
}

impl Reply {
    pub(crate) fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().unwrap())
    }

    /// Returns the HTML after the first occurrence of `marker`.
    pub(crate) fn after(&self, marker: &str) -> &str {
        self.text.split_once(marker).unwrap_or_else(|| panic!("{marker} is missing: {}", self.text)).1
    }

    /// Returns the text that a user sees.
    pub(crate) fn visible(&self) -> String {
        let text: String = self.text.split('<').filter_map(|part| Some(part.split_once('>')?.1)).collect();
        text.replace("&lt;", "<").replace("&gt;", ">").replace("&quot;", "\"").replace("&amp;", "&")
    }

    #[track_caller]
    pub(crate) fn assert_shows(&self, texts: &[&str]) {
        let visible = self.visible();
        for text in texts {
            assert!(visible.contains(text), "{text:?} is missing: {visible}");
        }
    }

    /// Returns the path of the first link after `marker`.
    pub(crate) fn link_after(&self, marker: &str) -> String {
        let (_, rest) = self.after(marker).split_once(r#"href=""#).unwrap();
        format!("/{}", rest.split(['"', '#']).next().unwrap().replace("&amp;", "&"))
    }

    /// Returns the path and body of the POST that confirms this confirmation page.
    pub(crate) fn confirm_request(&self) -> (String, String) {
        let after = |start: &str| {
            let (_, rest) = self
                .text
                .split_once(start)
                .unwrap_or_else(|| panic!("not a confirmation page: {}", self.text));
            rest.split('"').next().unwrap().replace("&amp;", "&")
        };
        let (path, digest) = (after(r#"narrow" method="post" action=""#), after(r#"name="digest" value=""#));
        let form_id = after(r#"name="form_id" value=""#);
        (format!("/{path}"), format!("digest={digest}&form_id={form_id}&why=it+is+fixed"))
    }
}

/// Loads the confirmation page at `path` and confirms it. `extra_fields` is appended to the form body.
pub(crate) async fn confirm(router: &Router, path: &str, extra_fields: &str) -> Reply {
    let (path, body) = send(router, get(path), "").await.confirm_request();
    send(router, post(&path), &format!("{body}{extra_fields}")).await
}
