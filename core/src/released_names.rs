//! Method names from earlier versions that now have a more standard replacement. They keep working, but are hidden
//! from the documentation.
#![allow(missing_docs, clippy::missing_errors_doc, reason = "each forwards to the documented method")]

use std::time::Duration;

use crate::claim::Fence;
use crate::clock::Timestamp;
use crate::dead_letter::{DeadLetter, DeadLetterReason};
use crate::health::HealthCell;
use crate::jobs::Job;
use crate::message::delivery::Delivery;
use crate::message::id::DedupKey;
use crate::operator::{DeadLetterInfo, Filter, Operator, OperatorError};
use crate::outcome::FailReason;
use crate::policy::{Policy, PolicyBuilder};
use crate::relay::Outgoing;
use crate::settings::Settings;
use crate::store::queue::Listed;
use crate::worker::{Adapter, WorkerBuilder};

#[doc(hidden)]
impl Policy {
    #[must_use]
    pub const fn max_run(&self) -> Duration {
        self.time_limit()
    }
}

#[doc(hidden)]
impl PolicyBuilder {
    pub const fn max_run(self, max_run: Duration) -> Self {
        self.time_limit(max_run).with_old_names()
    }

    pub const fn max_failures(self, failures: u32) -> Self {
        self.max_attempts(failures).with_old_names()
    }
}

#[doc(hidden)]
impl Settings {
    pub const fn keep_letters(self) -> Self {
        self.store_dead_letters()
    }
}

#[doc(hidden)]
impl<A: Adapter> WorkerBuilder<A> {
    pub fn keep_letters(self) -> Self {
        self.store_dead_letters()
    }
}

#[doc(hidden)]
impl HealthCell {
    #[expect(clippy::disallowed_methods, reason = "the name is the caller's")]
    pub fn trouble(&self, name: impl Into<String>, reason: impl Into<String>) {
        self.fail_readiness(name, reason);
    }

    #[must_use]
    pub fn troubles(&self) -> Vec<String> {
        self.readiness_issues()
    }
}

#[doc(hidden)]
impl DeadLetter {
    #[must_use]
    pub fn of_operation(
        delivery: Delivery,
        key: DedupKey,
        generation: Fence,
        reason: FailReason,
        at: Timestamp,
    ) -> Self {
        Self::from_operation(delivery, key, generation, reason, at)
    }

    #[must_use]
    pub fn of_message(delivery: Delivery, reason: DeadLetterReason, at: Timestamp) -> Self {
        Self::from_message(delivery, reason, at)
    }
}

#[doc(hidden)]
impl Job {
    pub fn of_delivery(id: impl Into<String>, delivery: &Delivery) -> Self {
        Self::from_delivery(id, delivery)
    }
}

#[doc(hidden)]
impl Outgoing {
    #[must_use]
    pub fn of_listed(listed: &Listed) -> Option<Self> {
        Self::from_listed(listed)
    }
}

#[doc(hidden)]
impl Operator {
    pub async fn letters(&self, filter: &Filter, limit: usize) -> Result<Vec<DeadLetterInfo>, OperatorError> {
        self.dead_letters(filter, limit).await
    }
}
