//! A bad deploy, which slowly rejects some payments, and the operator who repairs it.
//!
//! The replicas have the bug for as long as a file exists, so that it is independent of the faults of their processes.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use einmal::operator::{Actor, Filter, Operator, RedriveOptions};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::store::OperatorAccess;
use crate::running::WAIT_TIMEOUT;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The operator tries again after this time, because the replica that has a sled store may be paused.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the file that turns the bug on, for a run with this folder.
pub(super) fn switch(folder: &Path) -> PathBuf {
    folder.join("bad-deploy")
}

/// A bad deploy whose operator works in the background, while the faults continue.
pub(super) struct BadDeploy {
    operator: JoinHandle<Result<Vec<String>>>,
    dismissed: CancellationToken,
}

impl BadDeploy {
    /// Turns the bug on, until the payments with the IDs `affected` have become dead letters.
    pub(super) fn begin(switch: PathBuf, store: OperatorAccess, affected: HashSet<String>) -> Result<Self> {
        std::fs::write(&switch, "")?;
        eprintln!("a bad deploy begins to reject {} payments", affected.len());
        let dismissed = CancellationToken::new();
        Ok(Self { operator: tokio::spawn(repair(switch, store, affected, dismissed.clone())), dismissed })
    }

    /// Dismisses the operator once no dead letter is left, and returns the violations that it has seen.
    pub(super) async fn end(mut self) -> Result<Vec<String>> {
        self.dismissed.cancel();
        match timeout(WAIT_TIMEOUT, &mut self.operator).await {
            Ok(violations) => violations?,
            Err(_) => Ok(vec!["the operator could not repair the bad deploy".to_owned()]),
        }
    }
}

impl Drop for BadDeploy {
    fn drop(&mut self) {
        self.operator.abort();
    }
}

async fn repair(
    switch: PathBuf,
    store: OperatorAccess,
    affected: HashSet<String>,
    dismissed: CancellationToken,
) -> Result<Vec<String>> {
    let rejected = poll(&store, |operator| rejected_ids(operator, affected.len())).await;
    std::fs::remove_file(switch)?;
    eprintln!("the bug is fixed, and the operator redrives {} dead letters", rejected.len());
    poll(&store, redrive_all).await;
    eprintln!("the redrive has ended");
    // A failover can lose the redrive, which brings its dead letters back.
    while !dismissed.is_cancelled() {
        poll(&store, redrive_all).await;
    }
    // The redrive would hide these.
    Ok(rejected.difference(&affected).map(|id| format!("{id} was rejected without a reason")).collect())
}

/// Repeats `step` until it has a result. Faults make the store unavailable, so an error is only printed.
async fn poll<T, F>(store: &OperatorAccess, step: impl Fn(Operator) -> F) -> T
where
    F: Future<Output = Result<Option<T>>>,
{
    loop {
        sleep(CHECK_INTERVAL).await;
        let attempt = timeout(CALL_TIMEOUT, async { step(store.connect().await?).await });
        match attempt.await.context("the store does not respond").flatten() {
            Ok(Some(result)) => return result,
            Ok(None) => {}
            Err(error) => tracing::debug!(%error, "the operator will try again"),
        }
    }
}

/// Any other dead letter stays, and fails the run.
fn rejected() -> Filter {
    Filter { reason: Some("rejected".to_owned()), ..Filter::default() }
}

/// Returns the message IDs of the dead letters, once there are `count`.
async fn rejected_ids(operator: Operator, count: usize) -> Result<Option<HashSet<String>>> {
    if operator.select(&rejected()).await?.len() < count {
        return Ok(None);
    }
    let dead_letters = operator.dead_letters(&rejected(), usize::MAX).await?;
    let keys = dead_letters.into_iter().filter_map(|dead_letter| dead_letter.key);
    Ok(Some(keys.map(|key| key.id().as_str().to_owned()).collect()))
}

/// Starts a redrive unless one is running. Returns a result when no dead letter is left. A crash can duplicate a dead
/// letter, which only a second redrive removes.
async fn redrive_all(operator: Operator) -> Result<Option<()>> {
    if operator.redrives().await?.iter().any(|redrive| !redrive.state.has_ended()) {
        return Ok(None);
    }
    let selection = operator.select(&rejected()).await?;
    if selection.is_empty() {
        return Ok(Some(()));
    }
    operator
        .redrive(&selection, &RedriveOptions::default(), &Actor::new("chaos", "the bug is fixed"))
        .await?;
    Ok(None)
}
