//! Tests against a server whose error messages are in German.

use einmal::claim::{ClaimAnswer, SettleAnswer, Standing};
use einmal::{DedupStoreExt, StoreErrorKind, TransactionalStore, TxAnswer};
use einmal_services::skip;

use crate::common::{Schema, dedicated, request};

/// Errors must be classified by their SQLSTATE, and never by their text.
#[tokio::test]
async fn errors_are_classified_in_any_server_language() {
    let test = "errors_are_classified_in_any_server_language";
    let Some((_dir, mut server)) = dedicated::cluster(test) else { return };
    let missing = || skip(test, "german-messages", ": install PostgreSQL with its translations");
    if server.set_message_language("de").is_err() {
        return missing();
    }
    server.start(&[]).unwrap();
    let schema = Schema::at(server.address()).await;
    let client = schema.client().await;
    let refused = client.batch_execute("SELECT * FROM nowhere").await.unwrap_err();
    if !refused.as_db_error().unwrap().message().contains("existiert nicht") {
        return missing();
    }

    schema.run("CREATE TABLE @.ledger (id text PRIMARY KEY)").await;
    let store = schema.store().await;
    let ClaimAnswer::Acquired(held) = store.claim(request("m")).await.unwrap() else { panic!() };
    let book = schema.sql("INSERT INTO @.ledger VALUES ('m')");
    // A unique violation is the message's own fault.
    schema.run("INSERT INTO @.ledger VALUES ('m')").await;
    let tx = store.begin(&held).await.unwrap();
    let error = tx.execute(&book, &[]).await.unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Misuse, "{error}");
    assert!(error.to_string().contains("23505"), "{error}");
    drop(tx);
    // A serialization failure is another transaction's fault, so it is a conflict and counts no attempt.
    let tx = store.begin(&held).await.unwrap();
    tx.client().batch_execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT").await.unwrap();
    tx.query(&schema.sql("SELECT FROM @.ledger"), &[]).await.unwrap();
    store.renew(&held).await.unwrap();
    assert_eq!(store.commit(tx, &held, None).await.unwrap(), TxAnswer::Conflict);
    // A key that another session has locked is reported as in progress.
    let released = store.release(&held, std::time::Duration::ZERO).await.unwrap();
    assert!(matches!(released, SettleAnswer::Applied(Standing::Released { .. })), "{released:?}");
    client.batch_execute(&schema.sql("BEGIN; SELECT FROM @.records FOR UPDATE")).await.unwrap();
    let response = store.claim(request("m")).await.unwrap();
    client.batch_execute("ROLLBACK").await.unwrap();
    assert!(matches!(response, ClaimAnswer::InProgress { .. }), "{response:?}");
}
