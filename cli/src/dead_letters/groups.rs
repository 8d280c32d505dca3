//! Shows groups of dead letters with their variants, as a table and in confirmation prompts.

use std::borrow::Cow;

use anyhow::Result;
use einmal::operator::{Group, Selection, Variant, error_heading};

use super::CONFLICT_ADVICE;
use crate::output::errln;
use crate::table::Table;
use crate::text::{local_time, sanitize};

const MAX_GROUPS_IN_PROMPT: usize = 10;
const OTHER_VARIANTS: &str = "(other variants)";

/// Returns the most specific error that is true of the whole group, and the variants to list below it.
fn error_and_variants(group: &Group) -> (Cow<'_, str>, &[Variant]) {
    match (&group.variants[..], group.error.as_deref()) {
        _ if group.count == 1 => (error_heading(group.example.error.as_deref().unwrap_or_default()), &[]),
        ([only], _) if group.other_variants == 0 => (only.error.as_str().into(), &[]),
        (variants, error) => (error.unwrap_or("(various other errors)").into(), variants),
    }
}

pub(super) fn print(groups: &[Group], max_groups: usize, is_archive: bool) -> Result<()> {
    let mut rows = Vec::new();
    let (named, catch_alls): (Vec<_>, Vec<_>) = groups.iter().partition(|group| group.id.is_some());
    for group in named.iter().chain(&catch_alls) {
        let (error, variants) = error_and_variants(group);
        let id = group.id.as_deref().unwrap_or("(others)");
        let count = group.count.to_string();
        let (first, last) = (local_time(group.first_at), local_time(group.last_at));
        rows.push([id, &count, &group.scope, &group.reason, &first, &last, &error].map(str::to_owned));
        for variant in variants {
            let id = format!("  {}", variant.id);
            let count = format!("  {}", variant.count);
            let (first, last) = (local_time(variant.first_at), local_time(variant.last_at));
            rows.push([&*id, &count, "", "", &first, &last, &variant.error].map(str::to_owned));
        }
        if group.other_variants > 0 {
            let count = format!("  {}", group.other_variants);
            rows.push(["", &count, "", "", "", "", OTHER_VARIANTS].map(str::to_owned));
        }
    }
    let has_variants = rows.len() > groups.len();
    Table::new(["GROUP", "COUNT", "SCOPE", "REASON", "FIRST SEEN", "LAST SEEN", "ERROR"], rows).print()?;
    if has_variants {
        errln!("\nAn indented row is a variant of the group above it. --group accepts its ID too.");
    }
    if !catch_alls.is_empty() {
        errln!(
            "\n(others) combines the groups after the largest {max_groups} of a scope and reason. \
             To see more of them, pass --max-groups {}.",
            max_groups.saturating_mul(10).max(100)
        );
    }
    if !groups.is_empty() && !is_archive {
        errln!("\nList a group's messages:       einmal dead-letters --list --group GROUP");
        if groups.iter().any(|group| group.reason != "conflict") {
            errln!("Run them again after the fix:  einmal redrive --group GROUP");
        }
        if groups.iter().any(|group| group.reason == "conflict") {
            errln!("{CONFLICT_ADVICE}");
        }
        if groups.iter().any(|group| may_be_parked_with(group, "the step ")) {
            errln!(
                "A message whose step has an unknown effect is parked again, until you settle the step as `einmal get` \
                 shows."
            );
        }
        if groups.iter().any(|group| may_be_parked_with(group, "expired: ")) {
            errln!("An expired message is redriven only with --include-expired.");
        }
    }
    Ok(())
}

/// Returns whether `group` can hold parked messages whose error begins with `prefix`. A catch-all group has any errors.
fn may_be_parked_with(group: &Group, prefix: &str) -> bool {
    let has_prefix = group.example.error.as_deref().is_some_and(|error| error.starts_with(prefix));
    group.reason == "parked" && (has_prefix || group.id.is_none())
}

/// Lists the errors of the selected dead letters with their counts, so that nobody confirms a bare number.
pub(crate) fn describe_errors(selection: &Selection) -> String {
    let mut lines = Vec::new();
    let mut remaining = selection.len() as u64;
    for group in selection.groups().iter().take(MAX_GROUPS_IN_PROMPT) {
        let (error, variants) = error_and_variants(group);
        let error = if error.is_empty() { "(no error message)" } else { &error };
        let [error, scope, reason] = [error, &group.scope, &group.reason].map(sanitize);
        lines.push(format!("{:>7} × {error}  ({scope}, {reason})", group.count));
        lines.extend(
            variants.iter().map(|variant| format!("{:>13} × {}", variant.count, sanitize(&variant.error))),
        );
        if group.other_variants > 0 {
            lines.push(format!("{:>13} × {OTHER_VARIANTS}", group.other_variants));
        }
        remaining = remaining.saturating_sub(group.count);
    }
    if remaining > 0 {
        lines.push(format!("{remaining:>7} × (other errors)"));
    }
    if selection.groups().len() > 1 {
        lines.push(
            "These are different groups. To select only one, pass --group: see `einmal dead-letters`."
                .to_owned(),
        );
    }
    lines.join("\n")
}
