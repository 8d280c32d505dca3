//! Writes a key in every state that a record can have.

use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use einmal::claim::{Claim, ClaimAnswer, ClaimRequest, FailReason, Failing, Rules, SettleAnswer, Token};
use einmal::identity::Fingerprint;
use einmal::store::DedupStoreExt;
use einmal::{DedupKey, DedupStore, MessageId, Scope};

use crate::recording_store::CENTURY;

/// The shortest possible lease, for claims that must expire.
const SHORT_LEASE: Duration = Duration::from_millis(1);
const LEASE: Duration = Duration::from_secs(30);

struct StateWriter<'a, S> {
    store: &'a S,
    scope: &'a str,
}

/// Writes keys in all states to `scope`.
pub async fn fill<S: DedupStore>(store: &S, scope: &str) -> Result<()> {
    let writer = StateWriter { store, scope };
    writer.write_completed_keys().await?;
    writer.write_failed_keys().await?;
    writer.write_released_keys().await?;
    writer.write_claimed_keys().await
}

impl<S: DedupStore> StateWriter<'_, S> {
    async fn claim(
        &self,
        id: &str,
        fingerprint: Option<Fingerprint>,
        lease: Duration,
        started: bool,
    ) -> Result<Claim> {
        let rules = Rules {
            lease,
            retention: CENTURY,
            max_failures: 5,
            max_crashes: 5,
            max_delay: CENTURY,
            max_result: 10_000,
        };
        let request = ClaimRequest {
            key: DedupKey::new(Scope::new(self.scope)?, MessageId::new(id)?),
            token: Token::random(),
            fingerprint: fingerprint,
            rules,
            started,
            group: None,
        };
        match self.store.claim(request).await? {
            ClaimAnswer::Acquired(claim) => Ok(claim),
            other => anyhow::bail!("claiming {id} returned {other:?}"),
        }
    }

    /// Claims a key, and marks its handler as started.
    async fn start_attempt(&self, id: &str) -> Result<Claim> {
        self.claim(id, Some(Fingerprint::raw(Some(id.as_bytes()))), LEASE, true).await
    }

    /// Lets a started claim expire, so that the next claim counts an interruption.
    async fn interrupt_attempt(&self, id: &str) -> Result<()> {
        self.claim(id, Some(Fingerprint::raw(Some(id.as_bytes()))), SHORT_LEASE, true).await?;
        tokio::time::sleep(SHORT_LEASE * 20).await;
        Ok(())
    }

    /// Records one failed attempt, whose retry is due after `delay`.
    async fn fail_attempt(&self, id: &str, delay: Duration) -> Result<()> {
        let claim = self.start_attempt(id).await?;
        ensure_applied(self.store.fail(&claim, Failing::Retry { delay }).await?)
    }

    async fn write_completed_keys(&self) -> Result<()> {
        let results = [
            ("done", None),
            ("done: empty result", Some(Bytes::new())),
            ("done: Quittung № 1", Some(Bytes::from("Quittung № 1"))),
            ("done: long result", Some(Bytes::from(vec![b'x'; 9_000]))),
            ("done: result too long to be kept", Some(Bytes::from(vec![b'x'; 10_001]))),
        ];
        for (id, result) in results {
            let claim = self.start_attempt(id).await?;
            ensure_applied(self.store.complete(&claim, result).await?)?;
        }
        let fingerprints = [
            ("done: no fingerprint", None),
            ("done: JSON", Some(Fingerprint::canonical_json(Some(br#"{"b":1,"a":2}"#), &[]))),
            ("done: own fingerprint", Some(Fingerprint::custom(200, b"mine"))),
        ];
        for (id, fingerprint) in fingerprints {
            let claim = self.claim(id, fingerprint, LEASE, false).await?;
            ensure_applied(self.store.complete(&claim, None).await?)?;
        }
        self.fail_attempt("done: at the third attempt", Duration::ZERO).await?;
        self.interrupt_attempt("done: at the third attempt").await?;
        let claim = self.start_attempt("done: at the third attempt").await?;
        ensure_applied(self.store.complete(&claim, Some(Bytes::from_static(b"at last"))).await?)
    }

    /// Writes keys that have failed permanently. The IDs that start with "owed" still have their dead letter pending.
    async fn write_failed_keys(&self) -> Result<()> {
        let reasons = [
            FailReason::Attempts,
            FailReason::CrashLoop,
            FailReason::Rejected("keine Währung: “₤”".into()),
            FailReason::Parked("人を待つ".into()),
        ];
        for reason in reasons {
            let code = reason.code();
            let claim = self.start_attempt(&format!("failed: {code}")).await?;
            ensure_applied(self.store.fail(&claim, Failing::ForGood(reason.clone())).await?)?;
            ensure_applied(self.store.dead_lettered(&claim).await?)?;
            let claim = self.start_attempt(&format!("owed: {code}")).await?;
            ensure_applied(self.store.fail(&claim, Failing::ForGood(reason.clone())).await?)?;
            ensure_applied(self.store.release(&claim, Duration::ZERO).await?)?;
            // The owner of this claim is about to publish the dead letter.
            let claim = self.start_attempt(&format!("owed: {code}, held")).await?;
            ensure_applied(self.store.fail(&claim, Failing::ForGood(reason)).await?)?;
        }
        for _ in 0..4 {
            self.fail_attempt("owed: after five attempts", Duration::ZERO).await?;
        }
        let claim = self.start_attempt("owed: after five attempts").await?;
        ensure_applied(self.store.fail(&claim, Failing::Retry { delay: Duration::ZERO }).await?)?;
        ensure_applied(self.store.release(&claim, Duration::ZERO).await?)
    }

    /// Writes keys whose claim was released, so that they wait for their next attempt.
    async fn write_released_keys(&self) -> Result<()> {
        let claim = self.start_attempt("released: uncharged").await?;
        ensure_applied(self.store.release(&claim, Duration::ZERO).await?)?;
        self.fail_attempt("released: one failure", Duration::ZERO).await?;
        self.interrupt_attempt("released: in its back-off").await?;
        self.fail_attempt("released: in its back-off", Duration::ZERO).await?;
        self.fail_attempt("released: in its back-off", CENTURY).await
    }

    async fn write_claimed_keys(&self) -> Result<()> {
        self.claim("claimed", None, LEASE, false).await?;
        self.start_attempt("claimed: started").await?;
        self.fail_attempt("claimed: started again", Duration::ZERO).await?;
        self.start_attempt("claimed: started again").await?;
        // On a shared store, this claim is still live when the tests run.
        self.claim("claimed: for a century", None, CENTURY, true).await?;
        Ok(())
    }
}

fn ensure_applied(response: SettleAnswer) -> Result<()> {
    ensure!(matches!(response, SettleAnswer::Applied(_)), "{response:?}");
    Ok(())
}
