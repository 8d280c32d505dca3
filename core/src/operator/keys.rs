//! Single keys: how they stand, and what an operator can decide of them.

use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;

use super::{Actor, AuditEntry, Filter, Letter, Operator, Result};
use crate::claim::{
    ClaimAnswer, ClaimRequest, Counters, Failing, ForceAnswer, ForgetAnswer, Phase, Record, Rules,
    SettleAnswer, Stage, Token, Verb,
};
use crate::clock::Timestamp;
use crate::error::StoreError;
use crate::message::id::DedupKey;
use crate::outcome::{FailReason, Failed, StoredResult};
use crate::policy::Policy;
use crate::store::queue::UNTIL_OUTCOME;
use crate::store::{DedupStoreExt, RecordQuery, State};

const REFUSED_CLAIMED: Decided =
    Decided::Refused("it is claimed, and its handler may be running; ask again when that has ended");
const REFUSED_PENDING: Decided = Decided::Refused("it was given up, and its dead letter is not published yet");
const REFUSED_COMPLETED: Decided = Decided::Refused("it is done; force it to have it run again");
const REFUSED_FAILED: Decided = Decided::Refused("it is a dead letter; redrive it to have it run again");

/// How a key stands. Times are the store's.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Key {
    /// Which.
    #[serde(flatten)]
    pub key: DedupKey,
    /// In a word.
    pub state: State,
    /// The store's time when this was read.
    pub now: Timestamp,
    /// The [process](super::Report::process) whose claim it is.
    pub owner: Option<String>,
    /// When that claim ends unless it is renewed.
    pub lease_until: Option<Timestamp>,
    /// From when on it may run again.
    pub not_before: Option<Timestamp>,
    /// The code of the reason for which it was given up.
    pub reason: Option<&'static str>,
    /// The words of that reason.
    pub detail: Option<String>,
    /// The length of its result.
    pub result_bytes: Option<u64>,
    /// Since its generation began.
    #[serde(flatten)]
    pub counters: Counters,
    /// As text: it can be beyond what JSON's numbers hold.
    pub generation: String,
    /// When its generation began.
    pub first_at: Timestamp,
    /// When it was done or dead-lettered.
    pub ended_at: Option<Timestamp>,
    /// When it is forgotten. `None` while it waits in a queue of the store.
    pub expires_at: Option<Timestamp>,
}

impl Key {
    fn from_record(key: DedupKey, record: &Record, now: Timestamp) -> Self {
        let phase = &record.phase;
        let claim = if let Phase::InProgress { token, lease_until, .. } = phase {
            Some((token, *lease_until))
        } else {
            None
        };
        let reason = match phase {
            Phase::InProgress { stage: Stage::DeadLetter(reason), .. }
            | Phase::Owed(reason)
            | Phase::Failed(Failed { reason, .. }) => Some(reason),
            _ => None,
        };
        let (ended_at, result_bytes) = match phase {
            Phase::Completed(outcome) => (
                Some(outcome.at),
                match &outcome.result {
                    StoredResult::None => None,
                    StoredResult::Kept(bytes) => Some(bytes.len() as u64),
                    StoredResult::NotKept { len } => Some(*len),
                },
            ),
            Phase::Failed(failed) => (Some(failed.at), None),
            _ => (None, None),
        };
        Self {
            key,
            state: State::of(record, now),
            now,
            owner: claim.map(|(token, _)| token.process()),
            lease_until: claim.map(|(_, until)| until),
            not_before: if let Phase::Released { not_before } = phase { Some(*not_before) } else { None },
            reason: reason.map(FailReason::code),
            detail: reason.and_then(FailReason::detail).map(str::to_owned),
            result_bytes,
            counters: record.counters,
            generation: record.generation.to_string(),
            first_at: record.first_at,
            ended_at,
            expires_at: (!record.is_accepted()).then_some(record.expires_at),
        }
    }
}

/// A part of a list of keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyPage {
    /// In any order. There can be none before the end.
    pub keys: Vec<Key>,
    /// For [`RecordQuery::after`]; `None` at the end.
    pub next: Option<Bytes>,
}

/// All that is known of one message.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct KeyHistory {
    /// `None` when it never came, or its retention has ended.
    pub key: Option<Key>,
    /// Its dead letters in the store, archived ones too.
    pub letters: Vec<Letter>,
    /// What operators did with it alone, the newest first.
    pub audit: Vec<AuditEntry>,
}

/// What an operator can decide of a key. None is carried out while a claim is live.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Decision {
    /// Its record is removed: the next delivery is a new operation.
    Forget,
    /// It runs again if it is delivered within this time, whatever came of it before.
    Force(Duration),
    /// It is given up: the next delivery does not run, and becomes a dead letter with the reason `parked`.
    Fail,
    /// Its back-off or lapsed claim is ended: the next delivery runs at once.
    Release,
}

impl Decision {
    /// Its word, as in the audit log.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Forget => "forget",
            Self::Force(_) => "force",
            Self::Fail => "fail",
            Self::Release => "release",
        }
    }

    /// What follows from it, for a question before it.
    #[must_use]
    pub const fn effect(self) -> &'static str {
        match self {
            Self::Forget => "Its next delivery is a new operation, and runs even if it was done before.",
            Self::Force(_) => "Its next delivery runs again, even if it was done before.",
            Self::Fail => "Its next delivery does not run, and becomes a dead letter.",
            Self::Release => "Its next delivery runs without waiting.",
        }
    }
}

/// What came of a [`Decision`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decided {
    /// It holds.
    Done,
    /// Nothing is known of the key.
    Absent,
    /// Nothing was changed, for this reason.
    Refused(&'static str),
}

impl Operator {
    /// How `key` stands; `None` when nothing is known of it.
    ///
    /// # Errors
    /// When the store failed; here and below.
    pub async fn key(&self, key: &DedupKey) -> Result<Option<Key>> {
        let (record, now) =
            (self.call(self.store.get(key)).await?, self.call(self.store.store_time()).await?);
        Ok(record.map(|record| Key::from_record(key.clone(), &record, now)))
    }

    /// A page of keys. With an id and no scope it finds a message in all scopes, page by page.
    ///
    /// # Errors
    /// Also when the store can't list.
    pub async fn keys(&self, query: RecordQuery) -> Result<KeyPage> {
        let (page, now) =
            (self.call(self.store.list_records(query)).await?, self.call(self.store.store_time()).await?);
        Ok(KeyPage {
            keys: page.records.into_iter().map(|(key, record)| Key::from_record(key, &record, now)).collect(),
            next: page.next,
        })
    }

    /// All that is known of `key`. It reads all letters.
    ///
    /// # Errors
    /// See [`key`](Self::key).
    pub async fn history(&self, key: &DedupKey) -> Result<KeyHistory> {
        const MAX_ENTRIES: usize = 100;
        let (scope, ids) = (Some(key.scope().as_str().to_owned()), vec![key.id().as_str().to_owned()]);
        let filter = Filter { scope, ids, ..Filter::default() };
        let mut letters = self.letters(&filter, MAX_ENTRIES).await?;
        letters.extend(self.letters(&Filter { archived: true, ..filter }, MAX_ENTRIES).await?);
        Ok(KeyHistory { key: self.key(key).await?, letters, audit: self.audit_for(Some(key), MAX_ENTRIES).await? })
    }

    /// Carries out `decision`, and writes it to the audit log.
    ///
    /// # Errors
    /// See [`key`](Self::key).
    pub async fn decide(&self, key: &DedupKey, decision: Decision, actor: &Actor) -> Result<Decided> {
        let Some(record) = self.call(self.store.get(key)).await? else { return Ok(Decided::Absent) };
        self.record(actor, decision.name(), format!("it was {}", record.phase_name()), Some(key)).await?;
        let decided = match decision {
            Decision::Forget => match self.call(self.store.forget(key)).await? {
                ForgetAnswer::Forgotten => Decided::Done,
                ForgetAnswer::Absent => Decided::Absent,
                ForgetAnswer::RefusedLive => REFUSED_CLAIMED,
                ForgetAnswer::RefusedOwed => REFUSED_PENDING,
            },
            Decision::Force(within) => match self.call(self.store.force(key, within)).await? {
                ForceAnswer::Forced(_) => Decided::Done,
                ForceAnswer::Absent => Decided::Absent,
                ForceAnswer::RefusedLive => REFUSED_CLAIMED,
            },
            Decision::Fail => {
                let description = format!("by {}: {}", actor.who, actor.why);
                let reason = FailReason::Parked(description.trim_end_matches([':', ' ']).replace('\0', " "));
                self.claim_and_release(key, &record, Some(reason)).await?
            }
            Decision::Release => self.claim_and_release(key, &record, None).await?,
        };
        if let Decided::Refused(why) = decided {
            self.record(actor, decision.name(), format!("refused: {why}"), Some(key)).await?;
        }
        Ok(decided)
    }

    /// Through the claim, so that it can't meet a handler that runs.
    async fn claim_and_release(
        &self,
        key: &DedupKey,
        record: &Record,
        fail: Option<FailReason>,
    ) -> Result<Decided, StoreError> {
        let (usual, now) = (Policy::default().rules(), self.call(self.store.store_time()).await?);
        let retention = if record.is_accepted() {
            UNTIL_OUTCOME
        } else {
            record.expires_at.since(now).max(usual.retention)
        };
        // Its worker's limits are not known here. That worker applies them at its next claim.
        let rules = Rules {
            retention,
            max_failures: i32::MAX.cast_unsigned(),
            max_crashes: i32::MAX.cast_unsigned(),
            max_delay: Duration::ZERO,
            ..usual
        };
        let request = ClaimRequest {
            key: key.clone(),
            token: Token::random(),
            fingerprint: None,
            rules,
            started: false,
            group: None,
        };
        let claim = match self.call(self.store.claim(request)).await? {
            ClaimAnswer::Acquired(claim) => claim,
            ClaimAnswer::Completed(_) => return Ok(REFUSED_COMPLETED),
            ClaimAnswer::Failed(_) => return Ok(REFUSED_FAILED),
            _ => return Ok(REFUSED_CLAIMED),
        };
        let runs = claim.stage == Stage::Run;
        let fail = fail.filter(|_| runs).map(|reason| Verb::Fail(Failing::ForGood(reason)));
        for verb in fail.into_iter().chain([Verb::Release { delay: Duration::ZERO }]) {
            if let SettleAnswer::Refused(_) = self.call(self.store.settle(&claim, verb)).await? {
                return Ok(REFUSED_CLAIMED);
            }
        }
        Ok(if runs { Decided::Done } else { REFUSED_PENDING })
    }
}
