//! [`Policy`]: the timeouts, retry rules and limits of a handler, validated when it is built.

mod expired;
mod values;

use std::time::Duration;

use rand::RngExt;

use crate::claim::Rules;
pub use expired::OnExpired;
use values::{Set, Values};

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);
const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);
/// The default retention of outcomes. It outlasts the seven days for which a Kafka topic retains its messages by default.
pub(crate) const RETENTION: Duration = Duration::from_hours(8 * 24);
/// The delay that a handler may request even if the backoff's maximum is shorter.
const MAX_REQUESTED_DELAY: Duration = Duration::from_secs(300);

/// Exponential backoff with full jitter, so that messages that failed together are not retried together.
///
/// # Examples
///
/// ```
/// use std::time::Duration;
///
/// use einmal::Backoff;
///
/// let backoff = Backoff { initial: Duration::from_secs(2), factor: 3.0, max: Duration::from_secs(60) };
/// assert_eq!(backoff.ceiling(2), Duration::from_secs(6));
/// assert_eq!(backoff.ceiling(10), Duration::from_secs(60));
/// ```
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Backoff {
    /// The maximum delay after the first failure.
    pub initial: Duration,
    /// The factor by which each further failure multiplies that maximum.
    pub factor: f64,
    /// The limit at which the delay stops growing.
    pub max: Duration,
}

impl Default for Backoff {
    /// Starts at 1 s and doubles up to 5 min.
    fn default() -> Self {
        Self { initial: SECOND, factor: 2.0, max: Duration::from_secs(300) }
    }
}

impl Backoff {
    /// Starts at `initial` and doubles up to `max`.
    #[must_use]
    pub const fn doubling(initial: Duration, max: Duration) -> Self {
        Self { initial, factor: 2.0, max }
    }

    /// Returns the [ceiling](Backoff::ceiling) that follows `previous`, which is `initial` after zero.
    #[must_use]
    pub fn after(&self, previous: Duration) -> Duration {
        Self { initial: previous, ..*self }.ceiling(2).max(self.ceiling(1))
    }

    /// Returns the maximum delay after `failures` failures, counted from 1.
    #[must_use]
    pub fn ceiling(&self, failures: u32) -> Duration {
        let exponent = i32::try_from(failures.saturating_sub(1)).unwrap_or(i32::MAX);
        let seconds = self.initial.as_secs_f64() * self.factor.powi(exponent);
        Duration::try_from_secs_f64(seconds).unwrap_or(self.max).min(self.max)
    }

    /// Returns a random delay between zero and the [ceiling](Backoff::ceiling).
    #[must_use]
    pub fn delay(&self, failures: u32) -> Duration {
        self.ceiling(failures).mul_f64(rand::rng().random::<f64>())
    }
}

/// What to do when a run was interrupted and it is unknown whether its effect has happened.
///
/// `Park` also works without a recovery function, and has the same costs as `Settings::recover`.
///
/// # Examples
///
/// ```
/// use einmal::{OnUnknown, Policy};
///
/// // After a crash, let an operator check whether the effect happened.
/// let policy = Policy::builder().on_unknown(OnUnknown::Park).build()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnUnknown {
    /// Run the handler again. This is the default without a recovery function.
    #[default]
    RunAgain,
    /// Dead-letter the message with the reason `parked`. The detail is "interrupted: outcome unknown". For a
    /// [late](OnLate::Recover) message, it is "late: older than the retention". This is the default with a recovery
    /// function.
    Park,
}

/// What to do with a late message, which was sent more than one retention period before its first claim. Such a
/// message may have been handled already, and its outcome may have expired.
///
/// The age is measured from the message's timestamp to its first claim, so retries don't make a message late. On
/// RabbitMQ, the producer must set the property `timestamp`, in seconds or milliseconds. A message is never late if
/// its outcome is stored, if its timestamp is missing or before September 2001, if it is a job or a redrive, or in
/// [`Observe` and `Off`](crate::Mode).
///
/// With `DeadLetter` and `Recover`, a late message joins no batch. To run a late dead letter, redrive it. After
/// `force` or `forget`, a message with its old timestamp is late again.
///
/// # Examples
///
/// ```
/// use einmal::{OnLate, Policy};
///
/// // Do not run old messages again if someone resets the consumer's offsets.
/// let policy = Policy::builder().on_late(OnLate::DeadLetter).build()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnLate {
    /// Run the handler. This is the default.
    #[default]
    Run,
    /// Dead-letter the message with the reason `parked` and the detail "late: older than the retention".
    DeadLetter,
    /// Call [`recover`](crate::Settings::recover) before each attempt. That function must be set.
    Recover,
}

/// The timeouts, retry rules and limits of an idempotent handler. Create it with [`Policy::builder`].
///
/// # Examples
///
/// ```
/// use std::time::Duration;
///
/// use einmal::{Policy, Scope, Settings};
///
/// let policy = Policy::builder().max_attempts(10).time_limit(Duration::from_secs(60)).build()?;
/// let settings = Settings::new(Scope::new("billing")?).policy(policy);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Policy {
    /// Only the code that builds a handler or a worker reads this.
    pub(crate) set: Set,
    values: Values,
}

impl Policy {
    /// Returns a builder that starts from the defaults.
    pub fn builder() -> PolicyBuilder {
        PolicyBuilder(Set::default())
    }

    /// Returns the rules that are sent to the store with each claim.
    #[must_use]
    pub const fn rules(&self) -> Rules {
        let values = &self.values;
        let is_backoff_longer = !values.backoff.max.saturating_sub(MAX_REQUESTED_DELAY).is_zero();
        Rules {
            lease: values.lease,
            retention: values.retention,
            max_failures: values.max_attempts,
            max_crashes: values.max_crashes,
            max_delay: if is_backoff_longer { values.backoff.max } else { MAX_REQUESTED_DELAY },
            max_result: values.max_result,
        }
    }

    /// Returns how long a handler may run.
    #[must_use]
    pub const fn time_limit(&self) -> Duration {
        self.values.time_limit
    }

    /// Returns the backoff between attempts. Durable retries use it only if it was set explicitly.
    #[must_use]
    pub const fn backoff(&self) -> Backoff {
        self.values.backoff
    }

    /// Returns how long a duplicate waits for the message that is running.
    #[must_use]
    pub const fn max_wait(&self) -> Duration {
        self.values.max_wait
    }

    /// Returns the [deadline](PolicyBuilder::max_age), or else the age up to which a message may snooze by default.
    #[must_use]
    pub const fn max_age(&self) -> Duration {
        self.values.max_age
    }

    /// Returns how long the providers that steps call remember an idempotency key.
    #[must_use]
    pub const fn key_lifetime(&self) -> Duration {
        self.values.key_lifetime
    }

    /// Returns how many outcomes of a lane may be in flight to the store. That many effects of a lane can repeat
    /// after a crash.
    #[must_use]
    pub const fn pipeline(&self) -> usize {
        self.values.pipeline
    }

    /// Returns the maximum size of a [batch](crate::BatchHandler), and how long its first message waits for more.
    #[must_use]
    pub const fn batch(&self) -> (usize, Duration) {
        self.values.batch
    }

    /// Returns how many messages may share a transaction.
    #[must_use]
    pub const fn shared_tx(&self) -> usize {
        self.values.shared_tx
    }

    /// Returns what happens after an interrupted run whose effect is unknown.
    #[must_use]
    pub const fn on_unknown(&self) -> OnUnknown {
        self.values.on_unknown
    }

    /// Returns what happens to a message that is older than the retention.
    #[must_use]
    pub const fn on_late(&self) -> OnLate {
        self.values.on_late
    }

    /// Returns whether the user has declared that no other process uses the store.
    #[must_use]
    pub const fn only_process(&self) -> bool {
        self.values.only_process
    }

    /// Returns the maximum size of a stored result, in bytes.
    #[must_use]
    pub const fn max_result(&self) -> usize {
        self.values.max_result
    }
}

/// Builds a [`Policy`]. All limits are checked by [`build`](PolicyBuilder::build).
///
/// # Examples
///
/// ```
/// use std::time::Duration;
///
/// use einmal::Policy;
///
/// let policy = Policy::builder().retention(Duration::from_secs(30 * 24 * 3600)).build()?;
///
/// // The error names the setting that is out of range.
/// assert_eq!(Policy::builder().max_attempts(0).build().unwrap_err().field(), "max_attempts");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, Debug)]
#[must_use]
pub struct PolicyBuilder(Set);

impl PolicyBuilder {
    /// Sets how long a claim lives without renewal, from 1 s to 12 h. The default is 30 s. A claim is renewed after
    /// each third of its lease.
    ///
    /// After a worker dies, a shared store blocks its keys for this long.
    pub const fn lease(mut self, lease: Duration) -> Self {
        self.0.lease = Some(lease);
        self
    }

    /// Sets how long an outcome is replayed to duplicates, from the lease up to 10 years. The default is 8 days,
    /// or longer for a webhook whose sender retries for longer.
    ///
    /// Choose more than the longest time after which your broker or its operators can redeliver a message. A later
    /// duplicate is handled as a new message.
    #[doc(alias = "ttl")]
    pub const fn retention(mut self, retention: Duration) -> Self {
        self.0.retention = Some(retention);
        self
    }

    /// Sets the number of failed attempts after which a message is dead-lettered, from 1 to 1,000. The
    /// [deadline](Self::max_age) applies too, whichever is reached first.
    ///
    /// The default is unlimited with [durable retries](crate::worker::DurableRetries), and otherwise 5.
    #[doc(alias = "retries")]
    pub const fn max_attempts(mut self, attempts: u32) -> Self {
        self.0.max_attempts = Some(attempts);
        self
    }

    /// Sets the number of crashes after which a message is dead-lettered, from 1 to 1,000. The default is 5.
    ///
    /// A crash does not count if the message has finished a new [step](crate::Steps) since its previous crash.
    pub const fn max_crashes(mut self, crashes: u32) -> Self {
        self.0.max_crashes = Some(crashes);
        self
    }

    /// Sets how long a handler may run before it is cancelled, from 1 ms to 12 h. The default is 5 min. Exceeding the
    /// limit counts as a failed attempt. It must be shorter than the broker's own deadline.
    #[doc(alias = "timeout")]
    pub const fn time_limit(mut self, time_limit: Duration) -> Self {
        self.0.time_limit = Some(time_limit);
        self
    }

    /// Sets the [`Backoff`] between attempts. Its delays can be up to 24 h. The default grows from 1 s to 5 min.
    ///
    /// With durable retries, the default grows to 10 min, or up to an hour while many keys wait. A backoff that you set
    /// replaces that for errors, but not for an [unavailable](crate::Failure::unavailable) dependency.
    pub const fn backoff(mut self, backoff: Backoff) -> Self {
        self.0.backoff = Some(backoff);
        self
    }

    /// Sets how long a duplicate waits for the message that is running in another process, up to 5 min. The default is
    /// 5 s. After that, the duplicate is requeued at its broker. If the broker can't requeue it, a timeout is counted
    /// and it keeps waiting.
    pub const fn max_wait(mut self, max_wait: Duration) -> Self {
        self.0.max_wait = Some(max_wait);
        self
    }

    /// Sets the deadline, from 1 s to 10 years. A message that is older is dead-lettered when it fails, finds a
    /// dependency [unavailable](crate::Failure::unavailable) or [snoozes](crate::Failure::snooze) again. Errors end
    /// only after five tries, unless [`max_attempts`](Self::max_attempts) is lower. So do the outages of a message that
    /// waits in the store.
    ///
    /// The age counts from the message's first attempt, and survives restarts. Without durable retries, a job's age
    /// counts from the time at which it became due. Errors end at the deadline only where a worker schedules the
    /// retries, and not where a sender or your own code does. In [`Observe` and `Off`](crate::Mode), nothing is
    /// dead-lettered.
    ///
    /// If you set no deadline, these defaults apply:
    ///
    /// - With durable retries, errors end after 18 hours. That includes the time behind earlier messages of the key,
    ///   unless a dead letter can hold that key. Without durable retries, only `max_attempts` ends them.
    /// - Outages end after 18 hours for a message that waits in the store, and otherwise after 24 hours. With durable
    ///   retries on sled and fjall, they never end.
    /// - Snoozes end after 24 hours.
    #[doc(alias("deadline", "period"))]
    pub const fn max_age(mut self, max_age: Duration) -> Self {
        self.0.max_age = Some(max_age);
        self
    }

    /// Sets how long the providers that steps call remember an idempotency key, from 1 s to 10 years. The default is 23
    /// hours, because many forget it after a day. If a handler calls several providers, choose the shortest time.
    ///
    /// [`Steps::run`](crate::Steps::run) parks its message if an earlier call has been in doubt for longer. Downtime
    /// counts, on every store.
    pub const fn key_lifetime(mut self, key_lifetime: Duration) -> Self {
        self.0.key_lifetime = Some(key_lifetime);
        self
    }

    /// Sets how many outcomes of an ordered lane may be in flight to the store while the next handler runs, from 1 to
    /// 4,096. The default is 64. That many effects of a lane can repeat after a crash.
    pub const fn pipeline(mut self, depth: usize) -> Self {
        self.0.pipeline = Some(depth);
        self
    }

    /// Sets the batch size and linger time of a [batch handler](crate::BatchHandler). A batch has up to `max`
    /// messages (1 to 10,000) that arrived within `wait` (up to 1 min) of the first. The defaults are 100 and 10 ms.
    ///
    /// Duplicates are removed first, and an ordered batch comes from one partition. It has several keys with
    /// `order_by_key`, and one with `Lanes::Key`. A `Router` forms no batches.
    ///
    /// A batch can't exceed the number of messages in flight. A worker raises `limits.deliveries`,
    /// `limits.waiting`, RabbitMQ's `prefetch` and Kafka's `max_span` to fit `max`, unless you have set them. A limit
    /// that keeps batches from filling causes a warning. No limit is raised for a transaction of an embedded store,
    /// which is limited to 1,024 reads and writes, and to 1 MiB.
    ///
    /// Keep `time_limit` below a third of the broker's deadline, because a message can time out in its batch, in a
    /// half, and by itself.
    pub const fn batch(mut self, max: usize, wait: Duration) -> Self {
        self.0.batch = Some((max, wait));
        self
    }

    /// Lets up to `max` messages that are ready at the same time share one transaction, from 1 to 32. The default is
    /// 1, which disables sharing.
    ///
    /// Use it for a [`TxHandler`](crate::TxHandler) that returns within milliseconds. Effects outside the transaction
    /// can repeat for all of its messages. Locks and transaction settings carry over to the next message.
    ///
    /// In a `Service`, the transactional routes of a `Router` share transactions too, unless they have `prepare`, a
    /// layer or batches.
    ///
    /// A transaction takes no further messages after 100 ms. On PostgreSQL each handler has a savepoint, so a failure
    /// rolls back only its own writes. The messages are bisected and run again after a panic, a deadlock or a refused
    /// commit, and on an embedded store after any failure.
    ///
    /// With [single writes](crate::InboxMode::SingleWrite), savepoints are set only after a recent failure. Without
    /// them, a failure rolls back the whole transaction, and its handlers run again.
    ///
    /// On PostgreSQL, a guard makes a handler's own `COMMIT` fail, and sharing then stops until the next start. The
    /// guard costs up to two round trips for each shared transaction.
    ///
    /// Choose a size that fits in 100 ms, because ending before half of the messages have run suspends single writes.
    /// Don't share transactions if concurrent messages update the same rows, because each deadlock costs a second.
    pub const fn shared_tx(mut self, max: usize) -> Self {
        self.0.shared_tx = Some(max);
        self
    }

    /// Sets what happens if it is unknown whether an interrupted run had its effect. By default, the message is parked
    /// if a [`recover`](crate::Settings::recover) function returns `Unknown`, and runs again if there is no function.
    pub const fn on_unknown(mut self, on_unknown: OnUnknown) -> Self {
        self.0.on_unknown = Some(on_unknown);
        self
    }

    /// Sets what happens to a message that was [sent](crate::Delivery::sent_at) more than one retention period ago
    /// and has no stored outcome. By default, the handler runs. Jobs and redrives are never late.
    pub const fn on_late(mut self, on_late: OnLate) -> Self {
        self.0.on_late = Some(on_late);
        self
    }

    /// Declares that no other process uses this shared store. A handler is then not cancelled when its lease expires
    /// during a store outage, because nothing else can run its message. The default is `false`. An embedded store
    /// always behaves this way.
    pub const fn only_process(mut self, only_process: bool) -> Self {
        self.0.only_process = Some(only_process);
        self
    }

    /// Sets the maximum size of a result that is stored for duplicates, in bytes. The default is 8 KiB, and the
    /// store's own limit applies. With a larger result, only the completion is stored.
    pub const fn max_result(mut self, bytes: usize) -> Self {
        self.0.max_result = Some(bytes);
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_outside_its_limits_is_rejected() {
        let lease = |lease| Policy::builder().lease(lease).build().map(|policy| policy.rules().lease);
        let error = lease(Duration::ZERO).unwrap_err();
        assert_eq!(error.to_string(), "lease must be between 1s and 43200s, not 0ns");
        assert!(lease(Duration::from_millis(999)).is_err());
        assert!(lease(12 * HOUR + SECOND).is_err());
        assert_eq!(lease(12 * HOUR).unwrap(), 12 * HOUR);
    }

    #[test]
    fn invalid_setting_error_names_the_field() {
        let field = |builder: PolicyBuilder| builder.build().unwrap_err().field();
        assert_eq!(field(Policy::builder().retention(Duration::ZERO)), "retention");
        assert_eq!(field(Policy::builder().max_attempts(0)), "max_attempts");
        assert_eq!(field(Policy::builder().max_crashes(0)), "max_crashes");
        assert_eq!(field(Policy::builder().time_limit(Duration::ZERO)), "time_limit");
        assert_eq!(field(Policy::builder().pipeline(0)), "pipeline");
        let backoff = |factor| Backoff { factor, ..Backoff::default() };
        assert_eq!(field(Policy::builder().backoff(backoff(f64::NAN))), "backoff.factor");
        assert_eq!(field(Policy::builder().backoff(backoff(0.5))), "backoff.factor");
        assert!(Policy::builder().build().is_ok());
    }

    #[test]
    fn backoff_grows_to_its_ceiling_with_jitter() {
        let backoff = Backoff::default();
        assert_eq!(backoff.ceiling(1), SECOND);
        assert_eq!(backoff.ceiling(4), 8 * SECOND);
        assert_eq!(backoff.ceiling(u32::MAX), 300 * SECOND);
        let delays: Vec<_> = (0..64).map(|_| backoff.delay(3)).collect();
        assert!(delays.iter().all(|delay| *delay <= 4 * SECOND));
        assert!(delays.iter().any(|delay| *delay != delays[0]));
    }
}
