//! Runs a single case or the whole store suite on a Tokio runtime.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use tokio::runtime::{Builder, Runtime};

use super::{Case, Harness, cases};

/// A case that runs for longer than this is considered to hang. It is not a performance requirement.
const CASE_TIMEOUT: Duration = Duration::from_secs(60);

fn runtime() -> Runtime {
    // Several threads are needed to expose a claim that is not atomic.
    Builder::new_multi_thread()
        .worker_threads(4)
        .enable_all()
        .build()
        .expect("failed to build a Tokio runtime")
}

/// Runs a case to completion on a multi-threaded runtime.
pub fn block_on<F: Future>(case: F) -> F::Output {
    let case = Box::pin(case);
    let mut output = None;
    block_on_boxed(Box::pin(async { output = Some(case.await) }));
    output.expect("the case has run to completion")
}

/// Tokio's `block_on` is large, and would otherwise be compiled again for each test.
fn block_on_boxed(case: LocalBoxFuture<'_, ()>) {
    runtime().block_on(case);
}

/// Runs the whole store suite, with a new harness for each case. Returns the [name](Case::name) and the failure
/// message of each case that failed.
///
/// Use this to test the suite itself. A store with a deliberate bug must fail exactly the cases that cover the bug.
pub fn failing<H: Harness>(new_harness: impl Fn() -> H) -> BTreeMap<&'static str, String> {
    let run = |case: &Case<H>| {
        let harness = Arc::new(new_harness());
        let message = failure((case.run)(Arc::clone(&harness)))?;
        Some((case.name, message))
    };
    cases().iter().filter_map(run).collect()
}

/// Runs a case, and returns its message if it fails.
fn failure(case: LocalBoxFuture<'_, ()>) -> Option<String> {
    let run = async {
        let ended = tokio::time::timeout(CASE_TIMEOUT, case).await;
        ended.map_err(|_| "the case timed out".to_owned())
    };
    let runtime = runtime();
    let ended = catch_unwind(AssertUnwindSafe(|| runtime.block_on(run)));
    // Do not wait for the runtime's tasks, because one of them may hang.
    runtime.shutdown_background();
    ended.unwrap_or_else(|panic| Err(panic_message(&*panic))).err()
}

fn panic_message(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("the case panicked").to_owned()
}
