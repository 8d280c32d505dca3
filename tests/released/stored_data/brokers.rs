//! Checks that the outcomes of NATS and SQS messages that a release stored still match their duplicates.

use einmal::{DedupKey, DedupStoreExt, Fingerprint, MemoryStore, MessageId, Scope};

use super::Release;
use super::records::{claim, expect_acquired};

#[tokio::test]
async fn nats_and_sqs_messages_are_duplicates_of_the_outcomes_of_0_1_2() {
    let Some(nats) = einmal_services::nats::program_or_skip() else { return };
    let (store, mut released) = (MemoryStore::default(), Vec::new());
    for line in std::fs::read_to_string(Release::V0_1_2.data().join("broker-ids.jsonl")).unwrap().lines() {
        let (scope, id, fingerprint): (String, String, Option<Fingerprint>) =
            serde_json::from_str(line).unwrap();
        let key = DedupKey::new(Scope::new(scope).unwrap(), MessageId::new(id).unwrap());
        let _ = store.complete(&expect_acquired(claim(&store, &key, fingerprint).await), None).await.unwrap();
        released.push((key, fingerprint));
    }
    let (claims, duplicates) = crate::broker_ids::consume(store, &nats).await.unwrap();
    assert_eq!((claims.len(), duplicates), (released.len(), 16));
    for (claim, released) in claims.iter().zip(&released) {
        assert_eq!(claim.0, released.0);
        // These fingerprints have a new version, which includes the event's type.
        let typed = ["EventBridge", "SNS", "binary.ledger", "payload.ledger"];
        if typed.iter().any(|prefix| claim.0.scope().as_str().starts_with(prefix)) {
            assert!(claim.1.unwrap().conflicts_with(&Fingerprint::raw(Some(b"another payload"))));
        } else {
            assert_eq!(claim, released);
        }
    }
}
