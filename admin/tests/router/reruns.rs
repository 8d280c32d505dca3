//! Tests the warning of Force and Forget when the store can't remember all their requests.

use einmal::operator::{Actor, Decision};

use crate::fixture::{Fixture, confirm, key};

#[tokio::test]
async fn force_and_forget_warn_when_they_drop_a_request() {
    let fixture = Fixture::new().await;
    let actor = Actor::new("test", "");
    for number in 0..10_000 {
        fixture.operator.decide(&key(&number.to_string()), Decision::Forget, &actor).await.unwrap();
    }
    for action in ["force", "forget"] {
        fixture.complete(action).await;
        let path = format!("/decide?scope=orders&id={action}&action={action}");
        let reply = confirm(&fixture.router(), &path, "").await;
        reply.assert_shows(&["The change was made", "remembers only 10,000", "skip its writes"]);
        assert_eq!(reply.link_after("skip its writes"), format!("/message?scope=orders&id={action}"));
    }
}
