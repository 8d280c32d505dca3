//! The process that writes to the store until the power is lost. It logs each operation after the store has confirmed
//! it.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use einmal::claim::{Claim, ClaimAnswer, SettleAnswer, SettleRequest, Transition};
use einmal::{DedupStore, DedupStoreExt, Durability, StoreFormat, TxAnswer};
use tokio::task::JoinSet;

use super::acks::{self, Acks};
use super::control;
use super::sandbox::die_with_parent;
use super::subject::{Embedded, Subject, request, result_of, with_store};
use crate::worker_files::Lines;

/// Returns the names of the writer's tasks. The first character selects the workload: `s` for single outcomes, `i`
/// for outcomes with inbox effects, and `g` for ordered groups, which are keys that must be completed in sequence.
pub fn tasks() -> impl Iterator<Item = String> {
    const TASKS_PER_WORKLOAD: usize = 5;
    ['s', 'i', 'g']
        .into_iter()
        .flat_map(|kind| (0..TASKS_PER_WORKLOAD).map(move |number| format!("{kind}{number}")))
}

/// The number of keys in an ordered group.
pub const GROUP: u64 = 8;

/// Writes until the process is killed.
///
/// # Errors
/// If the subject returns an error.
pub fn write(subject: &Subject, directory: &Path, acks: &Path) -> Result<()> {
    die_with_parent()?;
    let acknowledged = acks::read(acks)?;
    let acks = Arc::new(Lines::append_to(acks)?);
    match subject {
        Subject::Synced => control::write(directory, true, &acknowledged, &acks),
        Subject::Unsynced => control::write(directory, false, &acknowledged, &acks),
        Subject::Store(name, durability) => {
            let runtime =
                tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
            with_store!(name.as_str(), Store => {
                runtime.block_on(work::<Store>(directory, *durability, subject.format(), &acknowledged, &acks))
            })
        }
    }
}

async fn work<S: Embedded>(
    directory: &Path,
    durability: Durability,
    format: StoreFormat,
    acknowledged: &Acks,
    acks: &Arc<Lines>,
) -> Result<()> {
    let store = S::open_in(&directory.join("store"), durability, format).await?;
    // A task ends only if it fails.
    load(&store, acknowledged, acks).join_next().await.context("no tasks")??
}

/// Spawns all tasks. Each continues after its last acknowledged operation.
pub fn load<S: Embedded>(store: &S, acknowledged: &Acks, acks: &Arc<Lines>) -> JoinSet<Result<()>> {
    let mut load = JoinSet::new();
    for name in tasks() {
        let next = acknowledged.get(&name).copied().unwrap_or_default();
        load.spawn(repeat(store.clone(), name, next, Arc::clone(acks)));
    }
    load
}

async fn repeat<S: Embedded>(store: S, task: String, next: u64, acks: Arc<Lines>) -> Result<()> {
    for number in next.. {
        match task.chars().next() {
            Some('s') => single(&store, &format!("{task}-{number}")).await?,
            Some('i') => inbox(&store, &task, &format!("{task}-{number}")).await?,
            _ => group(&store, &task, number).await?,
        }
        acks.push(&acks::line(&task, number))?;
    }
    Ok(())
}

/// Returns the claim, or `None` if an earlier process completed the key but was killed before it logged that.
fn acquired(response: ClaimAnswer) -> Result<Option<Claim>> {
    match response {
        ClaimAnswer::Acquired(claim) => Ok(Some(claim)),
        ClaimAnswer::Completed(_) => Ok(None),
        other => bail!("neither acquired nor completed: {other:?}"),
    }
}

async fn single<S: DedupStore>(store: &S, id: &str) -> Result<()> {
    let Some(claim) = acquired(store.claim(request(id, None)?).await?)? else { return Ok(()) };
    let response = store.complete(&claim, Some(result_of(id))).await?;
    ensure!(matches!(response, SettleAnswer::Applied(_)), "not applied: {response:?}");
    Ok(())
}

/// Appends a row and updates a total, in the same transaction as the outcome.
async fn inbox<S: Embedded>(store: &S, task: &str, id: &str) -> Result<()> {
    let Some(claim) = acquired(store.claim(request(id, None)?).await?)? else { return Ok(()) };
    let mut tx = store.begin(&claim).await?;
    let total = match S::value(&mut tx, "totals", task)? {
        Some(total) => std::str::from_utf8(&total)?.parse()?,
        None => 0_u64,
    };
    S::append(&mut tx, "ledger", id)?;
    S::put(&mut tx, "totals", task, &(total + 1).to_string())?;
    let response = store.commit(tx, &claim, Some(result_of(id))).await?;
    ensure!(matches!(response, TxAnswer::Settled(SettleAnswer::Applied(_))), "not committed: {response:?}");
    Ok(())
}

/// Returns the message ID of one key in an ordered group.
#[must_use]
pub fn member(task: &str, number: u64, index: u64) -> String {
    format!("{task}-{number}-{index}")
}

async fn group<S: DedupStore>(store: &S, task: &str, number: u64) -> Result<()> {
    let requests = (0..GROUP).map(|index| request(&member(task, number, index), Some(1)));
    let responses = store.claim_many(requests.collect::<Result<_>>()?).await;
    let mut settles = Vec::new();
    for response in responses {
        if let Some(claim) = acquired(response?)? {
            let result = Some(result_of(claim.key.id().as_str()));
            settles.push(SettleRequest { claim, verb: Transition::Complete { result }, group: Some(1) });
        }
    }
    for response in store.settle_many(settles).await {
        let response = response?;
        ensure!(matches!(response, SettleAnswer::Applied(_)), "not applied: {response:?}");
    }
    Ok(())
}
