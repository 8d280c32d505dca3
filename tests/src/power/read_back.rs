//! Opens the store after a power loss, and verifies every acknowledged operation.

use std::collections::HashMap;
use std::path::Path;

use anyhow::Result;
use einmal::claim::{ClaimAnswer, Phase};
use einmal::{DedupStoreExt, Durability, StoreFormat};
use serde::{Deserialize, Serialize};

use super::acks::{self, Acks};
use super::control;
use super::sandbox::die_with_parent;
use super::subject::{Embedded, Subject, key, request, result_of, with_store};
use super::writer::{GROUP, member, tasks};

/// The result of a verification.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Findings {
    /// Whether the store could be opened.
    pub opened: bool,
    /// The kind and message of the `StoreError`, if the store could not be opened.
    pub error: Option<String>,
    /// The number of acknowledged keys.
    pub acknowledged: u64,
    /// The number of acknowledged keys that are not completed.
    pub lost: u64,
    /// The number of completed keys that were still in flight, and so not acknowledged.
    pub beyond: u64,
    /// The number of keys in flight whose handler start was recorded.
    pub interrupted: u64,
    /// A description of each inconsistency other than a lost key.
    pub wrong: Vec<String>,
}

/// Opens the subject in `directory`, and compares it with the log of acknowledged operations.
///
/// # Errors
/// If anything fails other than opening the store, which is reported in the result.
pub fn read_back(subject: &Subject, directory: &Path, acks: &Path) -> Result<Findings> {
    die_with_parent()?;
    let acknowledged = acks::read(acks)?;
    match subject {
        Subject::Synced | Subject::Unsynced => control::read_back(directory, &acknowledged),
        Subject::Store(name, durability) => {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            with_store!(name.as_str(), Store => {
                runtime.block_on(Verifier::<Store>::verify(directory, *durability, subject.format(), &acknowledged))
            })
        }
    }
}

/// Returns the number of keys in the acknowledged operations. An operation of a `g` task has a whole group of keys.
fn keys(acknowledged: &Acks) -> u64 {
    let keys = |(task, count): (&String, &u64)| if task.starts_with('g') { count * GROUP } else { *count };
    acknowledged.iter().map(keys).sum()
}

/// The state of a key after the power loss.
#[derive(Clone, Copy, PartialEq, Eq)]
enum KeyState {
    Completed,
    /// The handler had started, but has no outcome.
    Started,
    Absent,
}

/// Checks all keys, in the order in which the writer creates them.
struct Verifier<S> {
    store: S,
    found: Findings,
    /// The number of records that were found, in any state.
    records: u64,
    /// The IDs of the completed keys that must have an effect in the inbox.
    effects: Vec<String>,
}

impl<S: Embedded> Verifier<S> {
    async fn verify(
        directory: &Path,
        durability: Durability,
        format: StoreFormat,
        acknowledged: &Acks,
    ) -> Result<Findings> {
        let mut found = Findings { acknowledged: keys(acknowledged), ..Findings::default() };
        let store = match S::open_in(&directory.join("store"), durability, format).await {
            Ok(store) => store,
            Err(error) => {
                found.error = Some(format!("{:?}: {error}", error.kind()));
                return Ok(found);
            }
        };
        found.opened = true;
        let reported_keys = store.stats().await?.keys;
        let mut verifier = Self { store, found, records: 0, effects: Vec::new() };
        for task in tasks() {
            let count = acknowledged.get(&task).copied().unwrap_or_default();
            verifier.task(&task, count).await?;
        }
        if reported_keys != verifier.records {
            let records = verifier.records;
            verifier.violation(format!("the store counts {reported_keys} keys, but has {records}"));
        }
        if let Err(error) = verifier.inbox() {
            verifier.violation(format!("could not check the inbox: {error:#}"));
        }
        if let Err(error) = verifier.store.close_files().await {
            verifier.violation(format!("could not close the store: {error}"));
        }
        Ok(verifier.found)
    }

    fn violation(&mut self, description: String) {
        const MAX_VIOLATIONS: usize = 20;
        if self.found.wrong.len() < MAX_VIOLATIONS {
            self.found.wrong.push(description);
        }
    }

    /// Checks the acknowledged operations of a task, and then those that were in flight.
    async fn task(&mut self, task: &str, count: u64) -> Result<()> {
        let mut number = 0;
        while self.operation(task, number, number < count).await? || number < count {
            number += 1;
        }
        Ok(())
    }

    /// Checks one operation, and returns whether any of its keys has a record.
    async fn operation(&mut self, task: &str, number: u64, acknowledged: bool) -> Result<bool> {
        let in_group = task.starts_with('g');
        let ids = match in_group {
            true => (0..GROUP).map(|index| member(task, number, index)).collect(),
            false => vec![format!("{task}-{number}")],
        };
        let (mut any, mut has_gap) = (false, false);
        for id in ids {
            let key_state = self.key_state(&id, acknowledged).await?;
            any |= key_state != KeyState::Absent;
            self.records += u64::from(key_state != KeyState::Absent);
            match (key_state, acknowledged) {
                (KeyState::Completed, true) => {}
                (KeyState::Completed, false) => self.found.beyond += 1,
                (_, true) => self.found.lost += 1,
                (KeyState::Started, false) => self.found.interrupted += 1,
                (KeyState::Absent, false) => {}
            }
            let completed = key_state == KeyState::Completed;
            if completed && has_gap {
                self.violation(format!("{id} is completed, but an earlier key of its group is not"));
            }
            has_gap |= !completed;
            if completed && task.starts_with('i') {
                self.effects.push(id);
            }
        }
        Ok(any)
    }

    async fn key_state(&mut self, id: &str, acknowledged: bool) -> Result<KeyState> {
        let record = match self.store.get(&key(id)?).await {
            Ok(Some(record)) => record,
            Ok(None) => return Ok(KeyState::Absent),
            Err(error) => {
                self.violation(format!("{id}: {error}"));
                return Ok(KeyState::Absent);
            }
        };
        let Phase::Completed(outcome) = record.phase else { return Ok(KeyState::Started) };
        if outcome.result.bytes() != Some(&result_of(id)) {
            self.violation(format!("{id} has the wrong result"));
        }
        // A consumer that claims the key must get the same outcome.
        if acknowledged {
            let response = self.store.claim(request(id, None)?).await;
            if !matches!(&response, Ok(ClaimAnswer::Completed(again)) if *again == outcome) {
                self.violation(format!("{id} is completed, but claiming it returns {response:?}"));
            }
        }
        Ok(KeyState::Completed)
    }

    /// Checks that each outcome has exactly one effect and vice versa, and that the totals match the effects.
    fn inbox(&mut self) -> Result<()> {
        let (ledger, totals) = (self.store.entries("ledger")?, self.store.entries("totals")?);
        let mut rows: HashMap<String, usize> = HashMap::new();
        for (_, id) in &ledger {
            *rows.entry(std::str::from_utf8(id)?.to_owned()).or_default() += 1;
        }
        for id in std::mem::take(&mut self.effects) {
            if rows.remove(&id) != Some(1) {
                self.violation(format!("{id} has an outcome, but not exactly one effect"));
            }
        }
        for id in rows.into_keys() {
            self.violation(format!("{id} has an effect, but no outcome"));
        }
        let mut sum = 0;
        for (_, total) in totals {
            sum += std::str::from_utf8(&total)?.parse::<usize>()?;
        }
        if sum != ledger.len() {
            self.violation(format!("there are {} effects, but the totals add up to {sum}", ledger.len()));
        }
        Ok(())
    }
}
