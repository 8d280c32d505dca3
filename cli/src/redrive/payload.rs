//! Reads the file of `einmal redrive --replace-payload`.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use anyhow::{Context, Result, anyhow, ensure};
use einmal::__private::Replacement;
use einmal::operator::{Operator, OperatorError, Selection};
use einmal::store::queue::MAX_BYTES;

/// Checks that the selected dead letter can take the payload in `file`, and changes nothing.
pub(super) async fn prepare(operator: &Operator, selection: &Selection, file: &Path) -> Result<Replacement> {
    let mut payload = Vec::new();
    // One byte more than the limit is enough for the refusal.
    let read = File::open(file).and_then(|file| file.take(MAX_BYTES as u64 + 1).read_to_end(&mut payload));
    read.with_context(|| format!("the file {} can't be read", file.display()))?;
    // A shell leaves an empty file if the command that was to fill it has failed.
    ensure!(!payload.is_empty(), "the file {} is empty", file.display());
    Replacement::new(operator, selection, payload).await.map_err(|error| match error {
        OperatorError::Invalid(refusal) => anyhow!("the {refusal}"),
        error => error.into(),
    })
}
