//! A job queue in the store as the source of a consumer.

use einmal::InvalidSetting;
use einmal::jobs::Jobs;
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

    forward::start!();
}
