//! Checks that the manual and the examples import no name that the API reference hides.
//!
//! Only the first segment of a path is checked, because hidden re-exports exist only in the roots of the crates.

use std::path::{Path, PathBuf};

use crate::{manual, read, root};

/// The prefix of each crate's paths, and its root file.
const CRATES: [(&str, &str); 2] = [("einmal::", "core/src/lib.rs"), ("einmal_app::", "app/src/lib.rs")];

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty())
}

/// Returns the names that the root file of a crate hides.
fn hidden_names(source: &str) -> Vec<&str> {
    let statements = source.split("#[doc(hidden)]\npub use ").skip(1);
    let paths = statements.flat_map(|rest| rest.split_once(';').unwrap().0.split(','));
    paths.filter_map(|path| words(path).last()).chain(["__private"]).collect()
}

/// Returns the first segment of each path in the `use` tree with which `text` starts.
fn first_segments(text: &str) -> Vec<&str> {
    if !text.starts_with('{') {
        return words(text).take(1).collect();
    }
    let mut segments = Vec::new();
    let mut depth = 0;
    for (index, character) in text.char_indices() {
        match character {
            '{' => depth += 1,
            '}' if depth == 1 => break,
            '}' => depth -= 1,
            _ => {}
        }
        let rest = text[index..].trim_start_matches(['{', ',']).trim_start();
        if depth == 1 && matches!(character, '{' | ',') && !rest.starts_with('}') {
            segments.extend(words(rest).next());
        }
    }
    segments
}

fn rust_files(path: &Path) -> Vec<PathBuf> {
    if path.is_dir() {
        let entries = std::fs::read_dir(path).unwrap();
        entries.flat_map(|entry| rust_files(&entry.unwrap().path())).collect()
    } else if path.extension().is_some_and(|extension| extension == "rs") {
        vec![path.to_owned()]
    } else {
        Vec::new()
    }
}

#[test]
fn manual_and_examples_import_no_hidden_name() {
    let mut files = manual();
    files.push(root().join("README.md"));
    files.extend(rust_files(&root().join("examples")));

    let mut found = Vec::new();
    for (prefix, crate_root) in CRATES {
        let source = read(&root().join(crate_root));
        let hidden = hidden_names(&source);
        assert!(hidden.len() > 1, "no hidden re-export was found in {crate_root}");
        for file in &files {
            let text = read(file);
            let imported = text.split(prefix).skip(1).flat_map(first_segments);
            for name in imported.filter(|name| hidden.contains(name)) {
                found.push(format!("{}: {prefix}{name}", file.display()));
            }
        }
    }
    assert!(found.is_empty(), "import these from their modules, or show them in the reference: {found:#?}");
}

#[test]
fn names_are_found_in_nested_use_trees() {
    assert_eq!(first_segments("a::{B, C};"), ["a"]);
    assert_eq!(first_segments("{\n    A, b::{C, D}, E,\n};\nuse f;"), ["A", "b", "E"]);
    let source = "pub use a::B;\n#[doc(hidden)]\npub use c::{D, e::F, g as h,\n};\n";
    assert_eq!(hidden_names(source), ["D", "F", "h", "__private"]);
}
