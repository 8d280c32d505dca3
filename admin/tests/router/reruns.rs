//! Tests the requests by which Force and Forget let a transactional step write again.

use einmal::operator::{Decision, Operator};
use einmal::{DedupStore, MemoryStore};
use einmal_test_support::hooks::{Hooked, Hooks};

use crate::fixture::{Fixture, confirm, follow, key, open};

#[tokio::test]
async fn force_and_forget_warn_when_they_drop_a_request() {
    let fixture = Fixture::new().await;
    for number in 0..10_000 {
        fixture.operator.prepare_step_reset(&key(&number.to_string()), Decision::Forget).await.unwrap();
    }
    for action in ["force", "forget"] {
        fixture.complete(action).await;
        let path = format!("/decide?scope=orders&id={action}&action={action}");
        let reply = confirm(&fixture.router(), &path, "").await;
        reply.assert_shows(&["The change was made", "remembers only 10,000", "skip its writes"]);
        assert_eq!(reply.link_after("skip its writes"), format!("/message?scope=orders&id={action}"));
    }
}

#[tokio::test]
async fn message_without_a_record_can_be_forced_and_forgotten() {
    let fixture = Fixture::new().await;
    let router = fixture.router();
    let page = open(&router, "/message?scope=orders&id=expired").await;
    for (action, applies) in [("force", true), ("forget", true), ("fail", false), ("release", false)] {
        assert_eq!(page.text.contains(&format!("action={action}")), applies, "{action}");
        if applies {
            let path = format!("/decide?scope=orders&id=expired&action={action}");
            let reply = confirm(&router, &path, "").await;
            assert_eq!(reply.status, 303);
            let next = follow(&router, &reply).await;
            next.assert_shows(&["has no record", "The request was stored"]);
        }
    }
    assert_eq!(fixture.operator.history(&key("expired")).await.unwrap().audit.len(), 2);
}

/// A store without a queue and without steps.
#[derive(Debug, Default)]
struct RecordsOnly(MemoryStore);

impl Hooks for RecordsOnly {
    fn wrapped(&self) -> &dyn DedupStore {
        &self.0
    }
}

#[tokio::test]
async fn request_that_was_not_stored_is_no_success() {
    let operator = Operator::new(Hooked(RecordsOnly::default()));
    let router = Fixture { operator, ..Fixture::new().await }.router();
    for action in ["force", "forget"] {
        let path = format!("/decide?scope=orders&id=expired&action={action}");
        let reply = confirm(&router, &path, "").await;
        assert_eq!(reply.status, 404, "{action}");
        reply.assert_shows(&["has no record", "No request was stored"]);
        assert!(!open(&router, &path).await.visible().contains("writes again"));
    }
}
