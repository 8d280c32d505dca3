//! Checks that the documented contract of `DedupStore` refers only to cases that exist in the suite.
use std::collections::BTreeSet;
use std::path::Path;

use einmal_testkit::conformance::{cases, test_name};
use einmal_testkit::mutants::DiskHarness;

/// The contract cites cases in square brackets.
#[test]
fn every_case_named_in_the_contract_exists() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../core/src/store.rs");
    // The source of `einmal` is not available when this crate is tested outside the repository.
    let Ok(source) = std::fs::read_to_string(path) else { return };
    let contract: String = source
        .lines()
        .skip_while(|line| *line != "/// # Contract")
        .take_while(|line| line.starts_with("///"))
        .map(|line| format!("{}\n", line.trim_start_matches("///").trim()))
        .collect();
    // A list of cases is in escaped brackets. Other brackets are links.
    let lists = contract.split("\\[").skip(1).filter_map(|rest| rest.split_once("\\]"));
    let named = lists.flat_map(|(list, _)| list.split('`').skip(1).step_by(2));
    let named: BTreeSet<&str> = named.map(test_name).collect();
    let suite: BTreeSet<&str> = cases::<DiskHarness>().iter().map(|case| test_name(case.name)).collect();
    assert!(named.len() > 15, "{named:?}");
    assert_eq!(named.difference(&suite).collect::<Vec<_>>(), Vec::<&&str>::new());
}

/// Users select and skip cases by name, so a case keeps its name when its function is renamed.
#[test]
fn renamed_case_keeps_its_released_name() {
    let released = "scenario_29_every_record_ends";
    assert!(cases::<DiskHarness>().iter().any(|case| case.name == released));
    assert_eq!(test_name(released), "records_expire_in_every_state");
}
