//! Limits the number of names on the front page of a crate's API reference, so that a newcomer can take it in.
#![allow(clippy::indexing_slicing, reason = "indexing a JSON value returns null for a missing member")]

use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

/// Fails if the root of the crate that a rustdoc JSON file describes has more than `limit` names that are not hidden.
pub(super) fn check(file: &Path, limit: usize) -> Result<()> {
    let json: Value = serde_json::from_slice(&std::fs::read(file)?)?;
    let item = |id: &Value| &json["index"][id.to_string()];
    let root = item(&json["root"]);
    let name = root["name"].as_str().unwrap_or_default();
    let is_hidden = |member: &Value| member["attrs"].to_string().contains("doc(hidden)");

    let mut count = 0;
    let members = root["inner"]["module"]["items"].as_array().context("the crate's root has no items")?;
    for member in members.iter().map(item).filter(|member| !is_hidden(member)) {
        let import = &member["inner"]["use"];
        ensure!(
            import["is_glob"] != true,
            "the names of `{}::*` on the front page of {name} can't be counted. Re-export each by its name",
            import["source"].as_str().unwrap_or_default()
        );
        count += 1;
    }
    ensure!(
        count <= limit,
        "the front page of {name} has {count} names, and its limit is {limit}. Put those that few applications need \
         into a module"
    );
    Ok(())
}
