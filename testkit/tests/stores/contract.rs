//! Checks that the documented contract of `DedupStore` refers only to cases that exist in the suite.
use std::collections::BTreeSet;
use std::path::Path;

use einmal_testkit::conformance::cases;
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
    let named: BTreeSet<&str> = named.collect();
    let suite: BTreeSet<&str> = cases::<DiskHarness>().iter().map(|case| case.name).collect();
    assert!(named.len() > 15, "{named:?}");
    assert_eq!(named.difference(&suite).collect::<Vec<_>>(), Vec::<&&str>::new());
}
