//! Tests that a handler's error keeps its context and its causes when the inbox classifies it.
#![cfg(feature = "sqlx-0_8")]

use std::error::Error;

use einmal::{StoreError, TransactionalStore};

use crate::common::claim;
use crate::common::database::Database;
use crate::common::drivers::{Driver, Sqlx08};

#[tokio::test]
async fn handler_error_keeps_its_context_and_causes_but_no_values() {
    let Some(database) = Database::create().await else { return };
    let inbox = Sqlx08::open(&database.address).await;
    let held = claim(&inbox, "m").await;
    let classify = |error: anyhow::Error| -> Option<StoreError> {
        let error: Box<dyn Error + Send + Sync> = error.into();
        inbox.handler_error(&held, &*error)
    };

    let mut tx = inbox.begin(&held).await.unwrap();
    let refused = sqlx::query("SELECT $1::text::integer").bind("secret").execute(&mut *tx).await.unwrap_err();
    let context = format!("booking failed: {refused}");
    let text = classify(anyhow::Error::new(refused).context(context).context("charging the card"))
        .unwrap()
        .to_string();
    assert!(text.starts_with("charging the card: booking failed: PostgreSQL error 22P02"), "{text}");
    assert!(!text.contains("secret") && text.matches("22P02").count() == 1, "{text}");

    let cause = anyhow::anyhow!("connection refused").context("opening the tunnel");
    let lost = sqlx::Error::Io(std::io::Error::other(cause));
    let text = classify(anyhow::Error::new(lost).context("charging the card")).unwrap().to_string();
    for part in ["charging the card", "opening the tunnel", "connection refused"] {
        assert_eq!(text.matches(part).count(), 1, "{text}");
    }
}
