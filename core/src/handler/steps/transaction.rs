//! The protocol of a transactional step. Nothing here is generic.
//!
//! ```text
//! store: start ─▶ database: insert the row, run the function, save the result, commit ─▶ store: result
//! ```
//!
//! The row alone prevents a second write. The start in the store says that a row may exist, so that a purged row is not
//! mistaken for a rollback. The start is withdrawn when no commit was sent. Where it is safe, the row is inserted
//! [while the start is stored](early).
//!
//! Steps purge the table themselves, because only they know the database, and a program may have no worker.
//!
//! Invariant: A step whose row may have been purged does not run again.
//! Tested by `interrupted_commit_is_parked_once_its_row_may_be_purged`.
//!
//! Invariant: The lease is checked while the row is locked, so a former owner can't commit once its successor has
//! found no row.
//! Tested by `former_owner_does_not_commit`.
//!
//! Invariant: After `begin`, an error that the message can cause counts as an attempt from its second occurrence. The
//! first is remembered in the store, because the retry may run on another replica.
//! Tested by `error_that_a_message_causes_counts_from_its_second_occurrence`.

mod early;

use std::error::Error;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use serde::de::DeserializeOwned;

use super::call::{Call, MAX_RESULT_BYTES};
use super::encode::Encoded;
use super::error::chain;
use super::journal::Fault;
use super::rows::{self, Content, Horizon, Start};
use super::{StepError, StepRow, Steps};
use crate::clock::{Clock, SystemClock, Timestamp, timeout};
use crate::error::{ErrorChain, StoreError, StoreErrorKind};
use crate::handler::{Failure, FailureKind};
use crate::policy::Policy;
use crate::store::step_value::StepState;
use crate::store::timed::TimedStore;

/// A step purges if the ID of its row sorts before this, which is one step in 64. That needs no state, and keeps up
/// with any rate in any number of databases.
const PURGES_BELOW: &str = "04";
const PURGE_LIMIT: u32 = 256;
const NO_RESPONSE: &str = "check what the step does with its connection";

tokio::task_local! {
    /// Set while the function of a transactional step is polled.
    pub(super) static IN_TRANSACTION: ();
}

/// For `einmal-app`: returns whether the caller is the function of a transactional step, or converts its error.
#[must_use]
pub fn is_in_transactional_step() -> bool {
    IN_TRANSACTION.try_with(|()| ()).is_ok()
}

/// A [`StepDatabase`](super::StepDatabase) with its open transaction and the step's function.
#[async_trait]
pub(super) trait Session: Send {
    async fn begin(&mut self, row: &StepRow) -> Result<Vec<u8>, Failure>;
    async fn work(&mut self, call: &Call<'_>) -> Result<Encoded, StepError>;
    async fn commit(&mut self, row: &StepRow) -> Result<(), Failure>;
    /// Does nothing unless a transaction is open.
    async fn rollback(&mut self) -> Result<(), Failure>;
    async fn purge(&mut self, before: i64, limit: u32) -> Result<(), Failure>;
    fn is_transient(&self, error: &(dyn Error + 'static)) -> bool;
    fn diagnose(&self, error: &(dyn Error + 'static)) -> Option<&'static str>;
    fn durability(&self) -> Option<(usize, Option<&'static str>)>;
}

/// Returns the call once it has its result.
pub(super) fn run<'a>(
    steps: &'a Steps,
    name: &'a str,
    session: Box<dyn Session + 'a>,
) -> BoxFuture<'a, Result<Call<'a>, StepError>> {
    Box::pin(async move {
        let mut call = Call::reserve(steps, name)?;
        let begins_early = early::is_allowed(steps, &call)?;
        if !begins_early {
            call.load().await?;
            if call.is_done() {
                return Ok(call);
            }
        }
        let mut step = Transaction::new(steps, call, session).await?;
        let begun = if begins_early { step.load_and_begin().await? } else { None };
        let result = match begun {
            Some(begun) => step.execute(begun).await?,
            None if step.call.is_done() => return Ok(step.call),
            None => step.resume().await?,
        };
        step.call.record_result(Ok(result)).await?;
        if step.id.as_str() < PURGES_BELOW
            && let Err(failure) = step.purge().await
        {
            let cause = failure.chain().unwrap_or_default().to_string();
            tracing::warn!(
                step = name,
                cause,
                "old rows of transactional steps were not purged; a later step tries again"
            );
        }
        Ok(step.call)
    })
}

/// Returns the store's time. The claim that creates a record carries that time, which saves a request. This process's
/// clock extends it for at most one lease, as it does for the lease itself.
pub(super) async fn store_time(steps: &Steps, store: &TimedStore) -> Result<Timestamp, StoreError> {
    let claim = &steps.held.claim;
    let claimed_at = steps.journal().lock().claimed_at;
    let age = store.clock.monotonic().saturating_sub(claimed_at);
    if claim.fence == claim.generation && age < claim.rules.lease {
        return Ok(claim.first_at.after(age));
    }
    store.call(store.store_time()).await
}

struct Limits {
    steps: Steps,
    clock: Arc<dyn Clock>,
    /// The timeout of Einmal's own calls. It is below the handler's time limit, so that the error names the step.
    call: Duration,
    idle: Duration,
}

impl Limits {
    /// Returns `None` after a timeout.
    async fn response<T>(&self, call: BoxFuture<'_, T>) -> Option<T> {
        // No attempt is counted if the handler reaches its time limit during the call.
        let outage =
            StoreError::new(StoreErrorKind::Unavailable, "the database of a step did not respond in time");
        self.steps.journal().lock().run.outage = Some(Box::new(outage));
        let response = timeout(&*self.clock, self.call, call).await;
        self.steps.journal().lock().run.outage = None;
        response
    }

    async fn apply<T>(&self, call: BoxFuture<'_, Result<T, Failure>>) -> Result<T, Failure> {
        self.response(call).await.unwrap_or_else(|| Err(self.timed_out()))
    }

    fn timed_out(&self) -> Failure {
        Failure::retry(format!("the database did not respond within {:?}", self.call))
    }

    fn row(&self, id: &str, value: Vec<u8>, keep_until: i64) -> StepRow {
        StepRow { id: id.to_owned(), value, keep_until, lock_timeout: self.call / 3, idle_timeout: self.idle }
    }

    fn horizon_row(&self, horizon: &Horizon) -> StepRow {
        self.row(Horizon::ID, rows::encode(horizon), i64::MAX)
    }
}

/// The response to [`Session::begin`].
type Begun = Result<Vec<u8>, Failure>;

enum Prepared {
    /// The row has the result of an earlier run.
    Found(Vec<u8>),
    /// The function has returned this result, and the transaction is open.
    Ran(Vec<u8>),
}

struct Transaction<'a> {
    steps: &'a Steps,
    call: Call<'a>,
    session: Box<dyn Session + 'a>,
    /// `None` if steps are not recorded.
    store: Option<TimedStore>,
    limits: Limits,
    id: String,
    start: Start,
    /// Whether the step has met an error that its message may have caused.
    is_suspect: bool,
}

impl<'a> Transaction<'a> {
    async fn new(
        steps: &'a Steps,
        call: Call<'a>,
        session: Box<dyn Session + 'a>,
    ) -> Result<Self, StepError> {
        let leases = call.leases()?;
        let key = call.step()?.key;
        let policy = leases.as_ref().map_or_else(Policy::default, |leases| leases.policy);
        let store = leases.map(|leases| leases.client.timed());
        let (id, clock, at, retention) = match &store {
            Some(store) => {
                let now = store_time(steps, store).await.map_err(|error| call.fail(Fault::Store(error)))?;
                let retention =
                    steps.held.queued.as_ref().map_or(policy.rules().retention, |entry| entry.retention);
                (key, Arc::clone(&store.clock), now, retention)
            }
            // Duplicates run too, so each run has a row of its own.
            None => {
                let id = format!("{:032x}", rand::random::<u128>());
                (id, Arc::new(SystemClock) as Arc<dyn Clock>, steps.held.claim.first_at, Duration::ZERO)
            }
        };
        let limits = Limits {
            steps: steps.clone(),
            clock,
            call: policy.rules().lease.min(policy.time_limit() / 2),
            idle: policy.time_limit(),
        };
        let start = Start { nonce: rand::random(), at, expires_at: at.after(retention) };
        Ok(Self { steps, call, session, store, limits, id, start, is_suspect: false })
    }

    /// Loads the call. If the step is new, this also stores its start and begins its transaction.
    async fn load_and_begin(&mut self) -> Result<Option<Begun>, StepError> {
        let row = self.row(None);
        let value = Bytes::from(rows::encode(&self.start));
        let call = &mut self.call;
        let start: BoxFuture<'_, Result<bool, StepError>> = Box::pin(async move {
            call.load().await?;
            if !call.is_new() {
                return Ok(false);
            }
            call.write(StepState::Started, value).await.map(|()| true)
        });
        early::begin_during(start, &mut *self.session, &self.limits, &row).await
    }

    /// Continues from what the loaded call has stored, which may be nothing.
    async fn resume(&mut self) -> Result<Vec<u8>, StepError> {
        self.is_suspect = self.call.stored().ends_with(rows::SUSPECT);
        if let Some(result) = self.find_interrupted().await? {
            return Ok(result);
        }
        self.record(StepState::Started).await?;
        let row = self.row(None);
        let begun = self.limits.apply(self.session.begin(&row)).await;
        self.execute(begun).await
    }

    /// Returns the result of an interrupted try if that has committed, and `None` if it certainly has not.
    async fn find_interrupted(&mut self) -> Result<Option<Vec<u8>>, StepError> {
        let Some(stored) = self.call.stored_start() else { return Ok(None) };
        // The start of an at-most-once step is empty.
        let earlier: Start = rows::decode(&stored).ok_or_else(|| self.call.unknown_effect())?;
        let content: Content = self.read(self.row(None)).await?;
        if content.start == earlier {
            return self.result_in(content).map(Some);
        }
        // The horizon is read second, so it covers every purge that could have removed the row.
        let horizon: Horizon = self.read(self.limits.horizon_row(&Horizon::new(self.start.at))).await?;
        if earlier.keep_until() < horizon.purged_before {
            // `force` removes only an empty start.
            self.call.write(StepState::Started, Bytes::new()).await?;
            return Err(self.call.park(
                "was interrupted so long ago that its row may have been purged: if your database lacks its writes, run \
                 `einmal force` for this ID and redrive; if it has them, run `einmal complete-step`",
            ));
        }
        Ok(None)
    }

    /// Runs a try whose start is stored.
    async fn execute(&mut self, begun: Begun) -> Result<Vec<u8>, StepError> {
        match self.prepare(begun).await {
            Ok(Prepared::Found(result)) => Ok(result),
            Ok(Prepared::Ran(result)) => self.commit(&result).await.map(|()| result),
            Err(error) => {
                let error = self.roll_back(error).await;
                self.record(StepState::Failed).await?;
                Err(error)
            }
        }
    }

    /// Stores that this try has started, or has failed without a commit.
    async fn record(&mut self, state: StepState) -> Result<(), StepError> {
        let mut value = if state == StepState::Started { rows::encode(&self.start) } else { Vec::new() };
        if self.is_suspect {
            value.extend(rows::SUSPECT);
        }
        self.call.write(state, value.into()).await
    }

    async fn commit(&mut self, result: &[u8]) -> Result<(), StepError> {
        let row = self.row(self.store.is_some().then(|| result.to_vec()));
        let was_suspect = self.is_suspect;
        let error = match self.limits.response(self.session.commit(&row)).await {
            Some(Ok(())) => return Ok(()),
            Some(Err(failure)) => match &failure.kind {
                FailureKind::Park(reason) => self.call.park(&format!("can't commit: {reason}")),
                FailureKind::Unavailable => self.unavailable(failure.chain()),
                _ => self.classify(self.call.own_error(failure), false),
            },
            None => self.classify(StepError::new(self.limits.timed_out()), true),
        };
        if self.is_suspect != was_suspect {
            self.record(StepState::Started).await?;
        }
        Err(error)
    }

    /// Rolls back after `error`, and returns the error for the handler.
    async fn roll_back(&mut self, error: StepError) -> StepError {
        // The handler's time limit counts here, because the rollback may wait for a statement that it has abandoned.
        let response = timeout(&*self.limits.clock, self.limits.call, self.session.rollback()).await;
        if let Some(Err(Failure { kind: FailureKind::Park(reason), .. })) = &response {
            let cause = ErrorChain::new(&error);
            return self.call.park(&format!("can't roll back: {reason}; it had failed with: {cause}"));
        }
        self.classify(error, !matches!(response, Some(Ok(()))))
    }

    /// Does everything between the begin and the commit.
    async fn prepare(&mut self, begun: Begun) -> Result<Prepared, StepError> {
        let mut content: Content = self.decode(begun)?;
        let mut obsolete = None;
        while content.start != self.start && Some(content.start) != obsolete {
            // The store may share its pool with the database, so it is not called during the transaction.
            drop(self.limits.apply(self.session.rollback()).await);
            if !self.is_obsolete(content.start).await? {
                let result = self.result_in(content)?;
                tracing::warn!(
                    key = %self.steps.held.claim.key,
                    "a step was skipped because of a row that the store knows nothing about, so the handler's messages \
                     may be sent again under new IDs; check that the store persists, and that replicas share it"
                );
                return Ok(Prepared::Found(result));
            }
            obsolete = Some(content.start);
            content = self.begin(self.row(None)).await?;
        }
        self.report_durability()?;
        self.call.mark_executed();
        let problem = match self.work().await? {
            Ok(json) if json.len() <= MAX_RESULT_BYTES || self.store.is_none() => {
                // This fails if the lease has expired, or the function has broken a rule.
                return self.call.step().map(|_| Prepared::Ran(json));
            }
            Ok(_) => "is larger than 256 KiB",
            Err(problem) => problem,
        };
        Err(self.call.park(&format!(
            "was rolled back, because its result {problem}: change it, and redrive the message"
        )))
    }

    /// Runs the step's function. A panic rolls back here, because a dropped transaction can't tell if writes remain.
    async fn work(&mut self) -> Result<Encoded, StepError> {
        let work = IN_TRANSACTION.scope((), self.session.work(&self.call));
        match AssertUnwindSafe(work).catch_unwind().await {
            Ok(result) => result,
            Err(panic) => {
                drop(self.roll_back(StepError::new(Failure::retry("a panic"))).await);
                std::panic::resume_unwind(panic)
            }
        }
    }

    fn report_durability(&self) -> Result<(), StepError> {
        if let Some((leases, (database, problem))) = self.call.leases()?.zip(self.session.durability())
            && let Some(local) = leases.client.store.local_state()
        {
            local.report_step_durability(database, problem, self.limits.clock.monotonic());
        }
        Ok(())
    }

    /// Returns whether the store has forgotten the run that began with `other` on purpose.
    async fn is_obsolete(&mut self, other: Start) -> Result<bool, StepError> {
        let Some(store) = self.store.as_ref().filter(|_| self.start.at < other.expires_at) else {
            return Ok(true);
        };
        let has_rerun = store.has_rerun_since(&self.steps.held.claim.key, other.at).await;
        has_rerun.map_err(|error| self.call.fail(Fault::Store(error)))
    }

    fn result_in(&self, content: Content) -> Result<Vec<u8>, StepError> {
        let fingerprints = content.fingerprint.zip(self.steps.journal().fingerprint());
        if fingerprints.is_some_and(|(old, own)| old.contradicts(&own)) {
            return Err(self.call.park(
                "ran for a message with the same ID but different content: use a new ID, or run `einmal forget`, after \
                 which all steps run again",
            ));
        }
        content.result.ok_or_else(|| {
            self.call.park(
                "has committed part of its writes itself, for example with TRUNCATE or other DDL on MySQL: remove that \
                 statement, undo the writes, and run `einmal forget` for this ID and redrive",
            )
        })
    }

    /// Deletes some old rows, in the transaction that records the horizon.
    async fn purge(&mut self) -> Result<(), Failure> {
        let limits = &self.limits;
        let session = &mut self.session;
        let now = self.start.at;
        let purge = async move {
            let stored = session.begin(&limits.horizon_row(&Horizon::new(now))).await?;
            let horizon: Horizon =
                rows::decode(&stored).ok_or_else(|| Failure::retry("the table has an unknown format"))?;
            let horizon = horizon.advance(now);
            // A clock that was ahead may have left the horizon in the future.
            session.purge(horizon.purged_before.min(rows::seconds(now)), PURGE_LIMIT).await?;
            session.commit(&limits.horizon_row(&horizon)).await
        };
        limits.apply(Box::pin(purge)).await
    }

    fn row(&self, result: Option<Vec<u8>>) -> StepRow {
        let content = Content { start: self.start, fingerprint: self.steps.journal().fingerprint(), result };
        self.limits.row(&self.id, rows::encode(&content), self.start.keep_until())
    }

    async fn begin<T: DeserializeOwned>(&mut self, row: StepRow) -> Result<T, StepError> {
        let begun = self.limits.apply(self.session.begin(&row)).await;
        self.decode(begun)
    }

    fn decode<T: DeserializeOwned>(&self, begun: Begun) -> Result<T, StepError> {
        rows::decode(&begun.map_err(|failure| self.unavailable(failure.chain()))?).ok_or_else(|| {
            self.call.park("has a row in an unknown format: upgrade this worker, and redrive the message")
        })
    }

    /// Reads by inserting, which waits for a commit that is still in flight.
    async fn read<T: DeserializeOwned>(&mut self, row: StepRow) -> Result<T, StepError> {
        let value = self.begin(row).await;
        drop(self.limits.apply(self.session.rollback()).await);
        value
    }

    /// Turns `error` into an outage if the database is at fault, or for the first time may be.
    fn classify(&mut self, error: StepError, is_broken: bool) -> StepError {
        if self.steps.journal().fault().is_some() {
            return error;
        }
        let kind = StepError::find(&error).map(|failure| &failure.kind);
        let advice = chain(&error).find_map(|cause| self.session.diagnose(cause));
        let is_outage = match advice {
            None => chain(&error).any(|cause| self.session.is_transient(cause)),
            // The function has decided that its error does not count.
            Some(_) => matches!(
                kind,
                Some(FailureKind::Unavailable | FailureKind::Snooze(_) | FailureKind::Postpone(_))
            ),
        };
        if is_outage {
            return self.unavailable(Some(ErrorChain::new(&error)));
        }
        let is_unexplained = is_broken && matches!(kind, Some(FailureKind::Retry(_)));
        let Some(advice) = advice.or(is_unexplained.then_some(NO_RESPONSE)) else { return error };
        let name = self.call.name;
        let cause = ErrorChain::new(&error);
        self.call.fail(match std::mem::replace(&mut self.is_suspect, true) {
            true => Fault::Recurring(format!("the step {name:?} keeps failing: {cause}; {advice}")),
            false => Fault::Database(format!(
                "the step {name:?} is waiting for its database: {cause}; if this recurs, {advice}"
            )),
        })
    }

    fn unavailable(&self, cause: Option<ErrorChain>) -> StepError {
        let name = self.call.name;
        let cause = cause.unwrap_or_default();
        self.call.fail(Fault::Database(format!("the step {name:?} is waiting for its database: {cause}")))
    }
}
