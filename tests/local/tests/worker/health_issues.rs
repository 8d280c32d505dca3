//! The kinds of health issues and the runbook agree.

use std::collections::BTreeSet;

use einmal::__private::{IssueKind, QueueIssueKind};

#[test]
fn runbook_has_an_entry_for_every_health_issue_and_no_other() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/operations/runbook.md");
    let runbook = std::fs::read_to_string(path).unwrap();
    let documented: BTreeSet<_> = runbook
        .split("\n## ")
        .filter(|section| !section.starts_with("Alerts"))
        .flat_map(str::lines)
        .filter_map(|line| line.strip_prefix("- ")?.split_once(": "))
        .flat_map(|(names, _)| names.split('`').skip(1).step_by(2))
        .map(|name| name.replace("NAMES", "NAME"))
        .collect();

    let queue_names = QueueIssueKind::ALL.iter().map(|kind| format!("{} NAME", kind.name()));
    let names: BTreeSet<_> =
        IssueKind::ALL.iter().map(|kind| kind.name().to_owned()).chain(queue_names).collect();
    assert_eq!(names.len(), IssueKind::ALL.len() + QueueIssueKind::ALL.len(), "two kinds have the same name");
    assert!(
        names == documented,
        "missing from the runbook: {:?}; only in the runbook: {:?}",
        &names - &documented,
        &documented - &names
    );
}
