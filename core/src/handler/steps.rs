//! [`Steps`], the parts of a handler whose results are stored so that a retry skips them.
//!
//! This file has the generic API. `call` takes one step from its start to its stored result, and `journal` has the
//! state that the steps of a claim share. `call::doubt` dates the calls whose effect is unknown. `database`,
//! `transaction` and `rows` add transactional steps.

mod call;
mod database;
mod encode;
mod error;
mod journal;
mod rows;
mod transaction;

use std::any::Any;
use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde::Serialize;
use serde::de::DeserializeOwned;

use self::call::Call;
pub(crate) use self::call::KEY_LEN;
pub use self::call::doubt::record_interrupted_calls;
pub use self::database::{StepDatabase, StepRow, StepTx, step_row};
use self::encode::encode;
pub use self::error::StepError;
pub(crate) use self::journal::Journal;
pub use self::transaction::is_in_transactional_step;
use super::adapt::AnyError;
use super::{Failure, HeldClaim, Recovered};
use crate::error::InvalidSetting;

/// Takes the error out of an `Option<E>` and converts it, if it knows the type `E`.
type Convert = fn(&mut dyn Any) -> Option<Failure>;

/// Runs parts of a handler as steps. A step's result is stored durably, and later attempts get that result without
/// running the step again. It is cheap to clone.
///
/// A step is identified by its name, so steps can run in any order, concurrently or nested. Code outside of steps
/// runs on every attempt. Results are removed when the message completes, and stay with its dead letter. In
/// [`Observe` and `Off`](crate::Mode), steps always run and nothing is stored.
///
/// If the store fails during a step, the message is retried, even if the handler drops the error. An HTTP route retains
/// its steps until a response is stored. Where a message would be parked, the route responds with 500, and logs the
/// reason. A request that runs without a claim records no steps.
///
/// Without `einmal-app`, use `Context::steps`, `Idempotent::run_with_steps` or axum's `Extension<Steps>`.
///
/// # Rules
///
/// A message whose handler breaks one of these rules is [parked](Failure::park):
///
/// - A name has 1 to 255 bytes and no control characters. Within one attempt, it can be used again only after its step
///   has failed. Names appear in logs.
/// - A result has at most 256 KiB of JSON, and can be deserialized by the code that retries the message. No new step
///   starts once a message has 1,000 steps or 4 MiB of results.
/// - A result contains no value like `Some(())` or `Some(None)`, which JSON turns into `None`.
/// - A step does not [send](super::Context::send) or call [`after_completion`](super::Context::after_completion), and
///   neither does another task while a step runs. A failed attempt discards both, and its retry would skip the step.
/// - No step runs during the handler's transaction, inside a [transactional step](Self::transaction), or while the
///   handler [is rebuilding](super::Context::is_rebuilding).
///
/// # Examples
///
/// ```
/// use einmal::{Context, Failure};
/// # async fn charge(_: u64, _: &str) -> std::io::Result<String> { Ok(String::new()) }
/// # async fn send_receipt(_: &str) -> std::io::Result<()> { Ok(()) }
///
/// async fn fulfil(context: Context) -> Result<(), Failure> {
///     let cents = context.json()?;
///     let steps = context.steps();
///     let charge_id = steps.run("charge", async |step| charge(cents, step.key()).await).await?;
///     // If this fails, the retry does not charge again.
///     steps.run("email", async |_| send_receipt(&charge_id).await).await?;
///     Ok(())
/// }
/// # fn check(_: impl einmal::Handler) {}
/// # check(fulfil);
/// ```
#[derive(Clone)]
pub struct Steps {
    held: Arc<HeldClaim>,
    /// Tells the runs of one claim apart, so that a task that outlives its run starts no step.
    run: u32,
    convert: Option<Convert>,
}

impl Steps {
    pub(crate) fn new(held: &Arc<HeldClaim>, run: u32) -> Self {
        Self { held: Arc::clone(held), run, convert: None }
    }

    /// Runs `work` and stores its result, unless an earlier attempt has done so. Every attempt, including the first,
    /// gets the value that is deserialized from the stored JSON. A step costs one durable write.
    ///
    /// A step that fails or is interrupted runs again, so pass [`Step::key`] to the service that it calls. If it was
    /// started as an [at-most-once step](Self::run_at_most_once), it parks the message instead.
    ///
    /// # Calls in doubt
    /// A provider remembers a key only for some time. If an earlier call has been *in doubt* for longer than the
    /// policy's [`key_lifetime`](crate::PolicyBuilder::key_lifetime), the step parks the message instead of calling.
    ///
    /// - An error leaves a doubt if `work` has read the key, unless it is [`unavailable`](Failure::unavailable),
    ///   [`reject`](Failure::reject) or [`snooze`](Failure::snooze), or follows [`Step::allow_retry`]. Such a refusal
    ///   does not end an earlier doubt. A timeout, a panic or a shutdown during the call leaves a doubt too.
    /// - After a crash, the next unfinished step is in doubt, at the earliest since the message's first attempt.
    ///
    /// Storing a doubt costs a write. So does a call after a crash, more than about an hour after the first attempt, in
    /// work without a message, such as a route, or under a retention of less than twice the key's lifetime.
    ///
    /// # Errors
    /// When `work` fails, the store fails, or a [rule](Self#rules) is broken. Return the error from the handler.
    ///
    /// # Cancel safety
    /// Dropping the future interrupts the step. `try_join!` does that when another step fails, so prefer `join!`.
    pub async fn run<T, E, F, Fut>(&self, name: &str, work: F) -> Result<T, StepError>
    where
        T: Serialize + DeserializeOwned,
        E: AnyError,
        F: FnOnce(Step) -> Fut,
        Fut: Future<Output = Result<T, E>>,
    {
        let mut call = Call::open(self, name).await?;
        // The call that recorded its start may have had no key.
        if call.was_interrupted() {
            return Err(call.unknown_effect());
        }
        call.check_doubt().await?;
        self.complete(call, work).await
    }

    /// Like [`run`](Self::run), for a service that takes no idempotency key. The start is stored too, which costs a
    /// second write. An attempt that finds a start without a result parks the message.
    ///
    /// That also happens after `work` has returned an error, because a call that timed out may have had its effect.
    /// Call [`Step::allow_retry`] if you know that it had none.
    ///
    /// If you change such a step to `run`, an unfinished start still parks the message.
    ///
    /// # Errors
    /// See [`run`](Self::run).
    #[doc(alias("never_repeat", "run_once"))]
    pub async fn run_at_most_once<T, E, F, Fut>(&self, name: &str, work: F) -> Result<T, StepError>
    where
        T: Serialize + DeserializeOwned,
        E: AnyError,
        F: FnOnce(Step) -> Fut,
        Fut: Future<Output = Result<T, E>>,
    {
        let mut call = Call::open(self, name).await?;
        call.restore_lost_start().await?;
        if call.may_have_happened() {
            return Err(call.unknown_effect());
        }
        call.record_start().await?;
        self.complete(call, work).await
    }

    /// Like [`run_at_most_once`](Self::run_at_most_once), but an attempt that finds a start without a result calls
    /// `check`. [`Done`](Recovered::Done) supplies the result, [`NotDone`](Recovered::NotDone) runs `work` again, and
    /// [`Unknown`](Recovered::Unknown) parks the message. `check` is also called for a doubt that [`run`](Self::run)
    /// has left under the same name.
    ///
    /// # Errors
    /// See [`run`](Self::run). If `check` fails, the next attempt calls it again.
    pub async fn run_or_recover<T, E, F, Fut, CheckError, Check, CheckFut>(
        &self,
        name: &str,
        work: F,
        check: Check,
    ) -> Result<T, StepError>
    where
        T: Serialize + DeserializeOwned,
        E: AnyError,
        F: FnOnce(Step) -> Fut,
        Fut: Future<Output = Result<T, E>>,
        CheckError: AnyError,
        Check: FnOnce(Step) -> CheckFut,
        CheckFut: Future<Output = Result<Recovered<T>, CheckError>>,
    {
        let mut call = Call::open(self, name).await?;
        call.restore_lost_start().await?;
        if call.may_have_happened() {
            let checked = self.invoke(&call, call.step()?, check).await?.map(|value| encode(&value));
            match checked {
                Recovered::Done(json) => call.record_result(json).await?,
                Recovered::NotDone => {}
                Recovered::Unknown => return Err(call.unknown_effect()),
            }
        }
        call.record_start().await?;
        self.complete(call, work).await
    }

    /// Runs `work` unless the step is done, and returns the stored result.
    async fn complete<T, E, F, Fut>(&self, mut call: Call<'_>, work: F) -> Result<T, StepError>
    where
        T: Serialize + DeserializeOwned,
        E: AnyError,
        F: FnOnce(Step) -> Fut,
        Fut: Future<Output = Result<T, E>>,
    {
        if !call.is_done() {
            let step = call.step()?;
            call.mark_executed();
            call.note_call(&step);
            let result = self.invoke(&call, step.clone(), work).await.map(|value| encode(&value));
            match result {
                Ok(json) => call.record_result(json).await?,
                Err(error) => return call.record_failure(&step, &error).await.and(Err(error)),
            }
        }
        decode(call)
    }

    /// Calls the user's function, and tells the journal whenever its code is executing.
    async fn invoke<A, T, E, F, Fut>(&self, call: &Call<'_>, argument: A, function: F) -> Result<T, StepError>
    where
        E: AnyError,
        F: FnOnce(A) -> Fut,
        Fut: Future<Output = Result<T, E>>,
    {
        call.enter();
        let mut future = pin!(function(argument));
        let result = std::future::poll_fn(|context| {
            call.enter();
            let poll = future.as_mut().poll(context);
            call.leave(poll.is_ready());
            poll
        });
        result.await.map_err(|error| {
            let mut error = Some(error);
            let failure =
                self.convert.and_then(|convert| convert(&mut error)).or_else(|| error.map(E::into_failure));
            call.own_error(failure.unwrap_or_else(|| Failure::retry("the step failed")))
        })
    }

    /// For `einmal-app`: converts errors that would lose their type in a box, as those of `anyhow` do.
    #[doc(hidden)]
    #[must_use]
    pub fn converting(self, convert: Convert) -> Self {
        Self { convert: Some(convert), ..self }
    }
}

/// For `einmal-app`: returns the refusal of a handler that takes both [`Steps`] and a transaction.
#[must_use]
pub fn steps_in_transaction() -> InvalidSetting {
    InvalidSetting::new(
        "handler",
        "takes both `Steps` and a transaction, but no step can run in a transaction: move the steps into a function \
         that you pass to `prepare`, or into a job that the handler sends",
    )
}

/// Returns the result of a step that is done.
fn decode<T: DeserializeOwned>(mut call: Call<'_>) -> Result<T, StepError> {
    let json = call.result(size_of::<T>() == 0 && serde_json::from_slice::<T>(b"null").is_ok())?;
    serde_json::from_slice(&json).map_err(|error| call.undecodable(&error, std::any::type_name::<T>()))
}

impl fmt::Debug for Steps {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Steps").field("key", &self.held.claim.key).finish_non_exhaustive()
    }
}

/// The argument of a [step's](Steps::run) function.
#[derive(Clone, Debug)]
pub struct Step {
    key: String,
    flags: Arc<Flags>,
}

/// What the user's function has done with its [`Step`].
#[derive(Debug, Default)]
struct Flags {
    has_read_key: AtomicBool,
    allows_retry: AtomicBool,
}

impl Step {
    /// Returns an idempotency key of 32 hexadecimal digits. It is the [`downstream_key`](super::Context::downstream_key)
    /// for the step's name, so it is the same on every attempt and in a redrive.
    #[must_use]
    pub fn key(&self) -> &str {
        self.flags.has_read_key.store(true, Ordering::Relaxed);
        &self.key
    }

    /// Declares that this call had no effect, for example because its connection was refused. If the step then returns
    /// an error, that leaves no [doubt](Steps::run), and an [at-most-once step](Steps::run_at_most_once) may run again.
    pub fn allow_retry(&self) {
        self.flags.allows_retry.store(true, Ordering::Relaxed);
    }
}
