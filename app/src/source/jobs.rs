//! A job queue in the store as the source of a consumer.

use einmal::__private::{Followed, Following};
use einmal::InvalidSetting;
use einmal::jobs::{JobWorker, Jobs};
use einmal::worker::Lanes;

use super::{Source, SpanFields, forward, system_field};
use crate::consumer::Consumer;

/// # Jobs
impl Consumer<Jobs> {
    /// Creates a consumer of a job queue, which must be in the service's store.
    ///
    /// Every handler of the service can add a job together with its outcome, by sending [`Jobs::message`].
    pub fn jobs(jobs: &Jobs) -> Self {
        Self::new(jobs.clone())
    }

    /// Starts a due job only when `consumer` has finished the messages that had reached its source by then. A deadline
    /// then can't overtake the event that calls it off, even after downtime. Call this once for each consumer.
    ///
    /// `consumer` is the [scope](Self::scope) of a Kafka, RabbitMQ or NATS consumer of the same service, or the path of
    /// an accepted webhook. It must be [ordered by key](Self::order_by_key). A message that it has in the store, for a
    /// retry or as a dead letter that holds its key, delays only the jobs with the same
    /// [ordering key](crate::Job::ordering_key), and the jobs without a key.
    ///
    /// The wait is no attempt, and does not start the job's deadline. A job waits again after a snooze, but not
    /// after a failure.
    ///
    /// ```
    /// # fn example(timers: &einmal_app::einmal::jobs::Jobs) {
    /// let deadlines = einmal_app::Consumer::jobs(timers).follows("payments");
    /// # }
    /// ```
    #[doc(alias("timer", "deadline", "watermark"))]
    pub fn follows(mut self, consumer: impl Into<String>) -> Self {
        self.follows.push(consumer.into());
        self
    }
}

impl From<Jobs> for Consumer<Jobs> {
    fn from(jobs: Jobs) -> Self {
        Self::new(jobs)
    }
}

impl From<&Jobs> for Consumer<Jobs> {
    fn from(jobs: &Jobs) -> Self {
        Self::jobs(jobs)
    }
}

impl Source for Jobs {
    fn default_lanes(&self) -> Lanes {
        Lanes::None
    }

    fn describe(&self) -> String {
        format!("the worker of {}", self.name())
    }

    fn job_queue(&self) -> Option<&str> {
        Some(self.name())
    }

    fn span_fields(&self) -> SpanFields {
        system_field("einmal")
    }

    fn explain(error: InvalidSetting) -> anyhow::Error {
        error.into()
    }

    fn followed(_: &JobWorker) -> Result<Followed, &'static str> {
        Err("it is a job queue")
    }

    fn following(worker: &JobWorker) -> Option<Following> {
        Some(Following::new(worker))
    }

    forward::start!();
}
