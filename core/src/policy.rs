//! Times, limits and bounds, checked when they are set.

use std::time::Duration;

use rand::RngExt;

use crate::claim::Rules;
use crate::error::{InvalidSetting, within};

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);
const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);

/// How long to leave a failed operation alone: longer each time, and a random part of it, so that what
/// failed together does not come back together.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Backoff {
    /// The longest wait after the first failure.
    pub initial: Duration,
    /// What each further failure multiplies it by.
    pub factor: f64,
    /// Where it stops growing.
    pub max: Duration,
}

impl Default for Backoff {
    /// 1 s, doubled each time, up to 5 min.
    fn default() -> Self {
        Self { initial: SECOND, factor: 2.0, max: Duration::from_secs(300) }
    }
}

impl Backoff {
    /// The longest wait after `failures` failures, from 1.
    #[must_use]
    pub fn ceiling(&self, failures: u32) -> Duration {
        let exponent = i32::try_from(failures.saturating_sub(1)).unwrap_or(i32::MAX);
        let seconds = self.initial.as_secs_f64() * self.factor.powi(exponent);
        Duration::try_from_secs_f64(seconds).unwrap_or(self.max).min(self.max)
    }

    /// A wait between nothing and the [ceiling](Backoff::ceiling): full jitter.
    #[must_use]
    pub fn delay(&self, failures: u32) -> Duration {
        self.ceiling(failures).mul_f64(rand::rng().random::<f64>())
    }
}

/// What to do when a run was interrupted and it is unknown whether its effect has happened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnUnknown {
    /// Run the handler again. This is the default.
    #[default]
    RunAgain,
    /// Dead-letter the message with the reason `parked`. The detail is "interrupted: outcome unknown", or that of a [late](OnLate::DeadLetter) message.
    Park,
}

/// What to do with a late message, which was sent more than one retention period before its first claim. Such a
/// message may have been handled already, and its outcome may have expired.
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

/// Times and limits of an idempotent handler.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Policy {
    rules: Rules,
    is_retention_set: IsSet,
    max_run: Duration,
    backoff: Backoff,
    max_wait: Duration,
    pipeline: usize,
    batch: (usize, Duration),
    shared_tx: usize,
    only_process: bool,
    fail_fast: Option<(u32, Duration)>,
    on_unknown: OnUnknown,
    on_late: OnLate,
}

/// Whether the user chose a value. Policies with the same values are equal, whoever chose them.
#[derive(Clone, Copy, Debug)]
struct IsSet(bool);

impl PartialEq for IsSet {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Default for Policy {
    fn default() -> Self {
        let backoff = Backoff::default();
        Self {
            rules: Rules {
                lease: Duration::from_secs(30),
                retention: 24 * HOUR,
                max_failures: 5,
                max_crashes: 5,
                max_delay: backoff.max,
                max_result: 8 * 1024,
            },
            is_retention_set: IsSet(false),
            max_run: Duration::from_secs(300),
            backoff,
            max_wait: Duration::from_secs(5),
            pipeline: 64,
            batch: (100, Duration::from_millis(10)),
            shared_tx: 1,
            only_process: false,
            fail_fast: None,
            on_unknown: OnUnknown::default(),
            on_late: OnLate::default(),
        }
    }
}

impl Policy {
    /// The defaults, to be changed.
    pub fn builder() -> PolicyBuilder {
        PolicyBuilder(Self::default())
    }

    /// With a longer default of the retention, for an adapter whose senders repeat for longer. One that was set stays.
    #[must_use]
    pub fn or_retention(mut self, retention: Duration) -> Self {
        if !self.is_retention_set.0 {
            self.rules.retention = retention.clamp(self.rules.retention, 10 * YEAR);
        }
        self
    }

    /// What claims are judged by.
    #[must_use]
    pub const fn rules(&self) -> Rules {
        self.rules
    }

    /// The longest that a handler may run.
    #[must_use]
    pub const fn max_run(&self) -> Duration {
        self.max_run
    }

    /// The waits between attempts.
    #[must_use]
    pub const fn backoff(&self) -> Backoff {
        self.backoff
    }

    /// The longest that a copy waits for the one that runs.
    #[must_use]
    pub const fn max_wait(&self) -> Duration {
        self.max_wait
    }

    /// The most outcomes of a lane that are on their way to the disk: the number of effects of a lane that
    /// can repeat after a crash.
    #[must_use]
    pub const fn pipeline(&self) -> usize {
        self.pipeline
    }

    /// How many messages a [batch handler](crate::BatchHandler) gets at most, and how long the first waits for the others.
    #[must_use]
    pub const fn batch(&self) -> (usize, Duration) {
        self.batch
    }

    /// How many messages share a transaction at most.
    #[must_use]
    pub const fn shared_tx(&self) -> usize {
        self.shared_tx
    }

    /// After how many messages that are given up in a row an ordered lane waits how long at the most.
    #[must_use]
    pub const fn fail_fast(&self) -> Option<(u32, Duration)> {
        self.fail_fast
    }

    /// What is done after a run that was cut off, when its effect is not known.
    #[must_use]
    pub const fn on_unknown(&self) -> OnUnknown {
        self.on_unknown
    }

    /// What is done with a message that is older than the retention.
    #[must_use]
    pub const fn on_late(&self) -> OnLate {
        self.on_late
    }

    /// Whether no other process uses the store.
    #[must_use]
    pub const fn only_process(&self) -> bool {
        self.only_process
    }

    /// The longest result that is kept, in bytes.
    #[must_use]
    pub const fn max_result(&self) -> usize {
        self.rules.max_result
    }
}

/// Changes a [`Policy`]. Every bound is checked by [`build`](PolicyBuilder::build).
#[derive(Clone, Copy, Debug)]
#[must_use]
pub struct PolicyBuilder(Policy);

impl PolicyBuilder {
    /// How long a claim lives without renewal; it is renewed every third of it. 1 s to 12 h, default 30 s.
    ///
    /// After a worker has died, a shared store holds its keys for this long.
    pub const fn lease(mut self, lease: Duration) -> Self {
        self.0.rules.lease = lease;
        self
    }

    /// How long an outcome answers repeats. From the lease to 10 years, default 24 h. Take more than your broker or
    /// its operators can redeliver: after it a repeat is a new operation.
    pub const fn retention(mut self, retention: Duration) -> Self {
        self.0.rules.retention = retention;
        self.0.is_retention_set = IsSet(true);
        self
    }

    /// The failures at which an operation is given up. 1 to 1,000, default 5.
    pub const fn max_failures(mut self, failures: u32) -> Self {
        self.0.rules.max_failures = failures;
        self
    }

    /// The crashes at which an operation is given up. 1 to 1,000, default 5.
    pub const fn max_crashes(mut self, crashes: u32) -> Self {
        self.0.rules.max_crashes = crashes;
        self
    }

    /// The longest that a handler may run before it is cancelled, which counts as a failure. 1 ms to 12 h,
    /// default 5 min. Must stay below the broker's own deadline.
    pub const fn max_run(mut self, max_run: Duration) -> Self {
        self.0.max_run = max_run;
        self
    }

    /// The waits between attempts, see [`Backoff`]. Up to 24 h.
    pub const fn backoff(mut self, backoff: Backoff) -> Self {
        self.0.backoff = backoff;
        self
    }

    /// The longest that a copy waits for the one that runs before it is given back to its broker (or, where
    /// there is nowhere to give it to, is counted as timed out and goes on waiting). Up to 5 min, default 5 s.
    pub const fn max_wait(mut self, max_wait: Duration) -> Self {
        self.0.max_wait = max_wait;
        self
    }

    /// The most outcomes of an ordered lane that are on their way to the disk while the next handler runs.
    /// 1 to 4,096, default 64. It is the number of effects of a lane that can repeat after a crash.
    pub const fn pipeline(mut self, depth: usize) -> Self {
        self.0.pipeline = depth;
        self
    }

    /// A [batch handler](crate::BatchHandler) gets up to `max` messages (1 to 10,000), or those that came within `wait` of
    /// the first (up to 1 min). By default 100 and 10 ms.
    pub const fn batch(mut self, max: usize, wait: Duration) -> Self {
        self.0.batch = (max, wait);
        self
    }

    /// Up to `max` messages that are ready at the same moment share a transaction. 1 to 32; the default, 1, shares none.
    ///
    /// It is for a [`TxHandler`](crate::TxHandler) that returns within milliseconds. What it does outside the transaction
    /// can repeat for all of them. Its locks, and what it sets for the transaction, reach the next message.
    pub const fn shared_tx(mut self, max: usize) -> Self {
        self.0.shared_tx = max;
        self
    }

    /// Once `after` messages in a row (from 1) have used up their attempts in an ordered lane, its back-offs last at most
    /// `wait`, until a handler is done again. A wait that a handler asks for stays.
    ///
    /// Off by default. It gets a bad batch out of the way; but an outage behind the handlers that outlasts `after`
    /// messages then sends the backlog to the dead letters.
    pub const fn fail_fast(mut self, after: u32, wait: Duration) -> Self {
        self.0.fail_fast = Some((after, wait));
        self
    }

    /// What is done after a run that was cut off, when [`recover`](crate::Settings::recover) can't tell what became of it, or
    /// there is none. By default the handler runs again. To forbid that costs what `recover` costs.
    pub const fn on_unknown(mut self, on_unknown: OnUnknown) -> Self {
        self.0.on_unknown = on_unknown;
        self
    }

    /// What is done with a message that was [sent](crate::Delivery::sent_at) more than the retention ago, and that no stored
    /// outcome answers. By default the handler runs. Jobs and redrives are never late.
    pub const fn on_late(mut self, on_late: OnLate) -> Self {
        self.0.on_late = on_late;
        self
    }

    /// Says that no other process uses the store, though many could. A handler whose lease ends while the store is away
    /// is then not cancelled: nobody else can run its message. Default `false`. With a store that only one process can
    /// open it is always so.
    pub const fn only_process(mut self, only_process: bool) -> Self {
        self.0.only_process = only_process;
        self
    }

    /// The longest result that is kept for repeats, in bytes; a longer one is stored as "done, result not
    /// kept". Default 8 KiB; must not be above what the store takes.
    pub const fn max_result(mut self, bytes: usize) -> Self {
        self.0.rules.max_result = bytes;
        self
    }

    /// The policy.
    ///
    /// # Errors
    /// Names the first setting that is out of its bounds, and the bounds.
    pub fn build(self) -> Result<Policy, InvalidSetting> {
        let Policy { rules, max_run, backoff, max_wait, pipeline, .. } = &self.0;
        within("lease", &rules.lease, SECOND..=12 * HOUR)?;
        within("retention", &rules.retention, rules.lease..=10 * YEAR)?;
        within("max_failures", &rules.max_failures, 1..=1000)?;
        within("max_crashes", &rules.max_crashes, 1..=1000)?;
        within("max_run", max_run, Duration::from_millis(1)..=12 * HOUR)?;
        within("backoff.initial", &backoff.initial, Duration::ZERO..=24 * HOUR)?;
        within("backoff.factor", &backoff.factor, 1.0..=100.0)?;
        within("backoff.max", &backoff.max, backoff.initial..=24 * HOUR)?;
        within("max_wait", max_wait, Duration::ZERO..=Duration::from_secs(300))?;
        within("pipeline", pipeline, 1..=4096)?;
        within("batch.most", &self.0.batch.0, 1..=10_000)?;
        within("batch.wait", &self.0.batch.1, Duration::ZERO..=60 * SECOND)?;
        within("shared_tx", &self.0.shared_tx, 1..=32)?;
        if let Some((after, _)) = &self.0.fail_fast {
            within("fail_fast", after, 1..=u32::MAX)?;
        }
        let mut policy = self.0;
        policy.rules.max_delay = backoff.max.max(max_delay_of_handlers());
        Ok(policy)
    }
}

/// A handler may ask for a longer wait than the back-off's, but not for one that outlives every patience.
const fn max_delay_of_handlers() -> Duration {
    Duration::from_secs(300)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_outside_its_limits_is_rejected() {
        let lease = |lease| Policy::builder().lease(lease).build().map(|policy| policy.rules().lease);
        let error = lease(Duration::ZERO).unwrap_err();
        assert_eq!(error.to_string(), "lease must lie between 1s and 43200s, not 0ns");
        assert!(lease(Duration::from_millis(999)).is_err());
        assert!(lease(12 * HOUR + SECOND).is_err());
        assert_eq!(lease(12 * HOUR).unwrap(), 12 * HOUR);
    }

    #[test]
    fn invalid_setting_error_names_the_field() {
        let field = |builder: PolicyBuilder| builder.build().unwrap_err().field();
        assert_eq!(field(Policy::builder().retention(Duration::ZERO)), "retention");
        assert_eq!(field(Policy::builder().max_failures(0)), "max_failures");
        assert_eq!(field(Policy::builder().max_crashes(0)), "max_crashes");
        assert_eq!(field(Policy::builder().max_run(Duration::ZERO)), "max_run");
        assert_eq!(field(Policy::builder().pipeline(0)), "pipeline");
        assert_eq!(field(Policy::builder().fail_fast(0, SECOND)), "fail_fast");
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
