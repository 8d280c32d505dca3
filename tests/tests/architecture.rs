//! Checks that the tests and functions named in ARCHITECTURE.md and in the invariants of modules exist.

#![allow(clippy::unwrap_used, clippy::panic, reason = "tests report problems by panicking")]

use std::collections::HashSet;
use std::path::Path;

fn append_sources(directory: &Path, source_code: &mut String) {
    for entry in std::fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() && path.file_name().is_some_and(|name| name != "target" && name != ".git") {
            append_sources(&path, source_code);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            source_code.push_str(&std::fs::read_to_string(&path).unwrap());
        }
    }
}

/// Returns the names that a line defines: a function, a module, or a test that a macro generates from `name: …`.
fn defined(line: &str) -> impl Iterator<Item = &str> {
    let text_after = |word| line.split_once(word).map(|(_, rest)| rest);
    let listed = line.trim_start().split_once(": ").map(|(name, _)| name);
    let name = |rest: &str| rest.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(rest.len());
    let named =
        [text_after("fn "), text_after("mod ")].into_iter().flatten().map(move |rest| &rest[..name(rest)]);
    named.chain(listed)
}

/// Returns the test that a line of a module's documentation names for an invariant.
fn cited_test(line: &str) -> Option<&str> {
    let (_, rest) = line.strip_prefix("//")?.split_once("Tested by `")?;
    rest.split('`').next()
}

#[test]
fn every_named_test_exists() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let text = std::fs::read_to_string(root.join("ARCHITECTURE.md")).unwrap();
    let (_, text) = text.split_once("## Invariants").unwrap();
    let (text, _) = text.split_once("\n## ").unwrap();
    let mut source_code = String::new();
    append_sources(root, &mut source_code);
    let cells = text.lines().filter(|line| line.starts_with("| ")).filter_map(|row| row.split('|').nth(3));
    let names: Vec<&str> = cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)).collect();
    assert_eq!(names.len() + 1, text.matches("\n| ").count(), "one test for each rule");
    assert!(names.len() >= 16, "{names:?}");
    let cited: Vec<&str> = source_code.lines().filter_map(cited_test).collect();
    assert!(cited.len() >= 40, "{cited:?}");
    let defined: HashSet<&str> = source_code.lines().flat_map(defined).collect();
    let missing: Vec<&str> = names.into_iter().chain(cited).filter(|name| !defined.contains(name)).collect();
    assert!(missing.is_empty(), "{missing:?}");
}

#[test]
fn every_function_of_the_worked_trace_exists() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let text = std::fs::read_to_string(root.join("ARCHITECTURE.md")).unwrap();
    let (_, trace) = text.split_once("## One message, step by step").unwrap();
    let (trace, _) = trace.split_once("\n## ").unwrap();
    let steps: Vec<_> = trace.lines().filter(|line| line.starts_with("| ")).skip(1).collect();
    assert!(steps.len() >= 10, "{steps:?}");
    for step in steps {
        let cell = |index| step.split('|').nth(index).unwrap().trim().trim_matches('`');
        let source =
            std::fs::read_to_string(root.join(cell(4))).unwrap_or_else(|error| panic!("{step}: {error}"));
        let is_defined = ["(", "<"].iter().any(|next| source.contains(&format!("fn {}{next}", cell(3))));
        assert!(is_defined, "{step}");
    }
}
