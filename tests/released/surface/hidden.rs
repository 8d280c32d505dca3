//! Items that were `#[doc(hidden)]` in a release. They are missing from that release's listing, but programs can use them.

use std::panic::{RefUnwindSafe, UnwindSafe};
use std::time::Duration;

use einmal::claim::Claim;
use einmal::jobs::JobWorker;
use einmal::worker::WorkerBuilder;
use einmal::{Context, Delivery, Effect, Failure, InvalidSetting, Policy, Reply, Run, SledStore};

use crate::own::{CustomBroker, CustomWorker};

/// Implements every hidden method of `Run` whose types a user can name.
struct CustomRun;

#[async_trait::async_trait]
impl Run for CustomRun {
    async fn run(&self, _: Context, _: &Claim) -> Result<Effect, Failure> {
        Ok(Reply::none().into())
    }

    fn batch(&self, _: &Policy) -> Option<(usize, Duration)> {
        None
    }

    fn commits_on_server(&self) -> bool {
        false
    }
}

/// Implements only the method that version 0.1.0 had.
struct MinimalRun;

#[async_trait::async_trait]
impl Run for MinimalRun {
    async fn run(&self, _: Context, _: &Claim) -> Result<Effect, Failure> {
        Ok(Reply::none().into())
    }
}

#[test]
fn hidden_items_keep_their_signatures() {
    let _: [&dyn Run; 2] = [&CustomRun, &MinimalRun];
    let _: fn(Duration) -> Failure = Failure::postponed;
    let _: fn(JobWorker, fn(Delivery) -> Delivery) -> JobWorker = JobWorker::preparing;
    let _: fn(WorkerBuilder<CustomBroker>, SledStore, CustomRun) -> Result<CustomWorker, InvalidSetting> =
        WorkerBuilder::build_run;
}

/// These types were documented in a release. Today's listing can't show their auto traits.
#[test]
fn types_that_are_hidden_now_keep_their_auto_traits() {
    fn check_send<T: Send + Unpin>() {}
    fn check_all<T: Send + Sync + Unpin + UnwindSafe + RefUnwindSafe>() {}
    check_send::<Effect>();
    check_all::<(einmal::KeptOriginal, einmal::connect::Roots<'_>, einmal::store::embedded::WritePoint)>();
}
