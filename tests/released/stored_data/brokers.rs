//! Checks that the outcomes that a release stored for the messages of brokers and formats still match their duplicates.

use einmal::identity::Fingerprint;
use einmal::operator::{Filter, Operator};
use einmal::store::DedupStoreExt;
use einmal::{DedupKey, MemoryStore, MessageId, Scope};

use super::records::{claim, expect_acquired};
use super::{Release, fingerprint_matches};
use crate::format_ids;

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

#[tokio::test]
async fn ids_and_fingerprints_of_nats_and_sqs_match_the_releases_since_0_1_3() {
    let Some(nats) = einmal_services::nats::program_or_skip() else { return };
    let (claims, _) = crate::broker_ids::consume(MemoryStore::default(), &nats).await.unwrap();
    let computed = claims.iter().map(|(key, fingerprint)| {
        (key.scope().as_str().to_owned(), key.id().as_str().to_owned(), *fingerprint)
    });
    for release in Release::V0_1_3.and_later() {
        assert_eq!(Vec::from_iter(computed.clone()), release.identities("broker-ids.jsonl"));
    }
}

#[tokio::test]
async fn ids_and_fingerprints_of_mqtt_and_of_every_format_match_the_releases_since_0_1_3() {
    let Some(mosquitto) = einmal_services::mosquitto::program_or_skip() else { return };
    let computed = format_ids::compute(&mosquitto).await.unwrap();
    let all = Release::V0_1_3.and_later().flat_map(|release| {
        release.identities("format-ids.jsonl").into_iter().map(move |identity| (release, identity))
    });
    for (release, (scope, id, released)) in all {
        if scope.starts_with("SchemaRegistry") && !cfg!(feature = "secure") {
            continue;
        }
        let found =
            computed.iter().find(|(other_scope, other_id, _)| (other_scope, other_id) == (&scope, &id));
        let (.., fingerprint) = found.unwrap_or_else(|| panic!("{scope} has no ID {id}"));
        // Since 0.1.4, this fingerprint includes the name of the union's branch. The next test covers it.
        if release != Release::V0_1_3 || scope != "SchemaRegistry union" {
            assert!(fingerprint_matches(*fingerprint, released), "{scope}");
        }
    }
}

#[tokio::test]
async fn records_of_every_format_are_duplicates_of_the_outcomes_of_the_releases() {
    for release in Release::V0_1_3.and_later() {
        let store = MemoryStore::default();
        for (scope, id, fingerprint) in release.identities("format-ids.jsonl") {
            let key = DedupKey::new(Scope::new(scope).unwrap(), MessageId::new(id).unwrap());
            let claim = expect_acquired(claim(&store, &key, fingerprint).await);
            let _ = store.complete(&claim, None).await.unwrap();
        }
        format_ids::consume_records(&store).await.unwrap();
        let dead_letters = Operator::new(store).dead_letters(&Filter::default(), 1000).await.unwrap();
        let conflicts = dead_letters.iter().filter(|dead_letter| dead_letter.reason == "conflict");
        assert_eq!(Vec::from_iter(conflicts.map(|conflict| &conflict.key)), [&None; 0], "{release:?}");
    }
}
