//! Checks that a store compares all digits of JSON numbers that an `f64` cannot hold.

use einmal::claim::{ClaimAnswer, ClaimRequest, Token};
use einmal::jobs::{Job, JobError, Jobs};
use einmal::{DedupKey, DedupStore, DedupStoreExt, Fingerprint, MessageId, Policy, Scope};

pub const ACCOUNT: &str = r#"{"account":1234567890123456789,"n":1}"#;
pub const NEXT_ACCOUNT: &str = r#"{"account":1234567890123456790,"n":1}"#;
/// The same content as `ACCOUNT`, with another member order and other spellings of its numbers.
pub const RESPELLED: &str = r#"{"n": 1.0, "account": 12345678901234567890e-1}"#;
pub const SMALL: &str = r#"{"account":7,"n":1}"#;
/// `ACCOUNT` rounded to an `f64`. Its fingerprint is the one that earlier releases computed for `ACCOUNT`,
/// `NEXT_ACCOUNT` and `RESPELLED`.
pub const ROUNDED: &str = r#"{"account":1.2345678901234568e18,"n":1}"#;

pub fn json(text: &str) -> Fingerprint {
    Fingerprint::canonical_json(Some(text.as_bytes()), &["/sent".to_owned()])
}

/// The stored payload, the duplicate's payload, and whether they conflict.
pub const CASES: [(&str, &str, bool); 6] = [
    (ACCOUNT, NEXT_ACCOUNT, true),
    (ACCOUNT, RESPELLED, false),
    (ROUNDED, ACCOUNT, false),
    (ACCOUNT, ROUNDED, false),
    (SMALL, ACCOUNT, true),
    (ACCOUNT, SMALL, true),
];

pub async fn assert_compares_exactly(store: impl DedupStore + Clone) {
    let jobs = Jobs::builder(store.clone(), "q").build().unwrap();
    for (case, (stored, duplicate, conflicts)) in CASES.into_iter().enumerate() {
        let request = |id: &str, text| ClaimRequest {
            key: DedupKey::new(
                Scope::new("wide").unwrap(),
                MessageId::new(format!("{id} {case}").as_str()).unwrap(),
            ),
            token: Token::random(),
            fingerprint: Some(json(text)),
            rules: Policy::default().rules(),
            started: true,
            group: None,
        };
        for id in ["a", "b"] {
            let ClaimAnswer::Acquired(claim) = store.claim(request(id, stored)).await.unwrap() else {
                panic!()
            };
            let _ = store.complete(&claim, None).await.unwrap();
        }
        // A store can have separate fast paths for a single key that has had duplicates and for a batch, so both are
        // tried.
        for batch in [&[("a", stored)][..], &[("a", duplicate)], &[("b", stored), ("a", duplicate)]] {
            let responses =
                store.claim_many(batch.iter().map(|(id, text)| request(id, text)).collect()).await;
            for (response, (_, text)) in responses.into_iter().zip(batch) {
                assert_eq!(
                    response.unwrap() == ClaimAnswer::Conflict,
                    conflicts && *text == duplicate,
                    "{case}"
                );
            }
        }
        let job = |text| Job::new(case.to_string(), "").compared_by(Some(json(text)));
        let _ = jobs.enqueue(job(stored)).await.unwrap();
        assert_eq!(
            matches!(jobs.enqueue(job(duplicate)).await, Err(JobError::Conflict(_))),
            conflicts,
            "job {case}"
        );
    }
}
