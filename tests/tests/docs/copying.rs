//! Follows the recipe for copying an example, which is in `examples/README.md`.
//!
//! Compiling a copy would build its dependencies again. The workspace compiles the same code and the `examples` module
//! checks the dependencies, so this only checks that a copy is complete.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

use crate::examples::short_examples;
use crate::{read, root};

/// The steps that [`copy`] follows. Change the two together.
const RECIPE: &str = "run `cargo new` next to this checkout, replace the new `src` folder with the example's, and paste \
                      the dependencies from the top of `src/main.rs` into `Cargo.toml`. The dependencies assume that \
                      the checkout is named `einmal`.";

/// Runs `command`, and returns its error output if it fails.
fn run(command: &mut Command) -> Result<(), String> {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stderr).into_owned()) }
}

/// Returns a new folder that has the checkout under the name `einmal`.
fn folder_with_checkout() -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink(root(), folder.path().join("einmal")).unwrap();
    folder
}

/// Copies `example` into a new project in `parent`, and returns the project's folder.
fn copy(example: &str, parent: &Path) -> PathBuf {
    let project = parent.join(format!("my_{example}"));
    run(Command::new(env!("CARGO")).args(["new", "--vcs", "none"]).arg(&project)).unwrap();

    fs::remove_dir_all(project.join("src")).unwrap();
    let source = root().join("examples").join(example).join("src");
    run(Command::new("cp").arg("-R").arg(source).arg(project.join("src"))).unwrap();

    let program = read(&project.join("src/main.rs"));
    let block = program.split_once("```toml\n").unwrap().1.split_once("//! ```").unwrap().0;
    let dependencies = block.replace("//! ", "").replace("//!", "");
    let manifest = project.join("Cargo.toml");
    fs::write(&manifest, read(&manifest).replace("[dependencies]\n", &dependencies)).unwrap();
    project
}

/// rustfmt reads the file of every `mod`, and needs no dependencies for that.
fn resolve_modules(project: &Path) -> Result<(), String> {
    run(Command::new("rustfmt")
        .args(["--edition", "2024", "--emit", "stdout"])
        .arg(project.join("src/main.rs")))
}

#[test]
fn copy_of_each_example_has_its_modules_and_finds_the_checkout() {
    let index = read(&root().join("examples/README.md"));
    assert!(index.contains(RECIPE), "examples/README.md has another recipe than this test");
    let parent = folder_with_checkout();
    for example in short_examples() {
        let project = copy(&example, parent.path());
        assert_eq!(resolve_modules(&project), Ok(()), "{example}");

        let manifest = project.join("Cargo.toml");
        let arguments = ["metadata", "--no-deps", "--offline", "--format-version=1", "--manifest-path"];
        assert_eq!(run(Command::new(env!("CARGO")).args(arguments).arg(&manifest)), Ok(()), "{example}");
        let text = read(&manifest);
        let path = text.split_once("path = \"").unwrap().1.split_once('"').unwrap().0;
        assert!(project.join(path).join("Cargo.toml").exists(), "{example} does not find {path}");
    }
}

#[test]
fn copy_without_its_second_file_is_detected() {
    let parent = folder_with_checkout();
    let project = copy("gateway", parent.path());
    fs::remove_file(project.join("src/scope.rs")).unwrap();
    let error = resolve_modules(&project).unwrap_err();
    assert!(error.contains("scope"), "{error}");
}
