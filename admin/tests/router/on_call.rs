//! Tests that the pages say what is true to someone on call, and always offer a way to continue.

use crate::fixture::{Fixture, confirm, open};

#[tokio::test]
async fn audit_log_names_the_action_and_labels_the_previous_state() {
    let router = Fixture::new().await.router();
    confirm(&router, "/decide?scope=orders&id=done&action=force", "").await;
    confirm(&router, "/decide?scope=orders&id=done&action=fail", "").await;
    open(&router, "/audit").await.assert_shows(&[
        "let the message run again; previous state: completed",
        "mark the message as failed; previous state: waiting to run",
    ]);
}
