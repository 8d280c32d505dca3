//! Reads the file of `einmal redrive --replace-payload`, and says why its redrive did not succeed.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use anyhow::{Context, Result, anyhow, ensure};
use einmal::__private::{Replacement, json};
use einmal::Timestamp;
use einmal::operator::{DeadLetterInfo, Filter, Operator, OperatorError, Redrive, Selection};
use einmal::store::queue::MAX_BYTES;

use crate::output::errln;
use crate::text::sanitize;

/// How far the worker's clock may be behind the one that has dated the redrive.
const CLOCK_SKEW_MICROS: u64 = 60_000_000;
const MAX_SEARCHED: usize = 1000;

pub(super) fn read(file: &Path) -> Result<Vec<u8>> {
    let mut payload = Vec::new();
    // One byte more than the limit is enough for the refusal.
    let read = File::open(file).and_then(|file| file.take(MAX_BYTES as u64 + 1).read_to_end(&mut payload));
    read.with_context(|| format!("the file {} can't be read", file.display()))?;
    // A shell leaves an empty file if the command that was to fill it has failed.
    ensure!(!payload.is_empty(), "the file {} is empty", file.display());
    Ok(payload)
}

/// Checks that the selected dead letter can take `payload`, and changes nothing.
pub(super) async fn prepare(
    operator: &Operator,
    selection: &Selection,
    payload: &[u8],
) -> Result<Replacement> {
    Replacement::new(operator, selection, payload.to_vec()).await.map_err(|error| match error {
        OperatorError::Invalid(refusal) => anyhow!("the {refusal}"),
        error => error.into(),
    })
}

/// Prints the cause if the `redrive` of the corrected `payload` has failed or was skipped.
pub(super) async fn explain(operator: &Operator, selection: &Selection, redrive: &Redrive, payload: &[u8]) {
    if redrive.counts.failed + redrive.counts.refused == 0 {
        return;
    }
    if redrive.counts.failed > 0 {
        if let Some(dead_letter) = new_dead_letter(operator, selection, redrive, payload).await {
            let error = dead_letter.error.unwrap_or(dead_letter.reason);
            errln!("The correction has failed: {}", sanitize(error));
        }
    } else if let Some(problem) = json::unparsable(Some(payload)) {
        // A skipped dead letter still has the error of the original payload.
        errln!("The correction can't be read as JSON: {}", sanitize(problem));
    }
    // The `>` of Windows PowerShell writes UTF-16, with one of these byte order marks.
    if matches!(payload, [0xff, 0xfe, ..] | [0xfe, 0xff, ..]) {
        errln!("The file is UTF-16. Save it as UTF-8, and replace the payload again.");
    }
}

/// Searches by payload, because a correction can give the message its first ID. The redrive's result stands even if
/// the store fails now.
async fn new_dead_letter(
    operator: &Operator,
    selection: &Selection,
    redrive: &Redrive,
    payload: &[u8],
) -> Option<DeadLetterInfo> {
    let scope = selection.groups().first()?.scope.clone();
    let since = Timestamp::from_micros(redrive.at.as_micros().saturating_sub(CLOCK_SKEW_MICROS));
    let filter = Filter { scope: Some(scope), since: Some(since), ..Filter::default() };
    let recent = operator.dead_letters(&filter, MAX_SEARCHED).await.ok()?;
    recent.into_iter().rfind(|dead_letter| {
        let stored = dead_letter.delivery.as_ref().and_then(|delivery| delivery.payload());
        stored.is_some_and(|stored| **stored == *payload)
    })
}
