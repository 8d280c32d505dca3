//! Checks the README's instructions for adding Einmal from git, which must work in an application with an older lock file.
//!
//! Cargo never changes a locked crate for a new git dependency, but it does for a new dependency from crates.io, even if
//! a patch redirects that to git. The test of that needs the registry, and compiles nothing.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::{manual, read, root};

/// Einmal needs newer versions of the first three, but not of the last.
const LOCKED: [(&str, &str); 4] =
    [("bytes", "1.7.1"), ("serde_json", "1.0.117"), ("tracing", "0.1.40"), ("hex", "0.4.2")];

fn run(command: &mut Command) -> Result<String, String> {
    let output = command.output().unwrap();
    let text = |bytes| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

/// Commits the manifests and targets of the working tree to a repository of their own. Returns its URL and the commit.
/// The path and the date are fixed, so that cargo's cache does not grow with each run.
fn publish() -> (String, String) {
    let repository = Path::new(env!("CARGO_TARGET_TMPDIR")).join("einmal.git");
    let _ = fs::remove_dir_all(&repository);
    let git = |arguments: &[&str]| {
        let mut git = Command::new("git");
        git.current_dir(root()).env("GIT_DIR", &repository).env("GIT_WORK_TREE", root());
        for role in ["AUTHOR", "COMMITTER"] {
            let values = [("NAME", "test"), ("EMAIL", "test@example.com"), ("DATE", "2026-01-01T00:00:00Z")];
            git.envs(values.map(|(name, value)| (format!("GIT_{role}_{name}"), value)));
        }
        run(git.env_remove("GIT_INDEX_FILE").env("GIT_CONFIG_GLOBAL", "/dev/null").args(arguments)).unwrap()
    };
    git(&["init"]);
    git(&["add", "*Cargo.toml", "*/lib.rs", "*/main.rs", "*/examples/*.rs"]);
    git(&["commit", "--message=manifests"]);
    (format!("file://{}", repository.display()), git(&["rev-parse", "HEAD"]))
}

/// A dependency that is copied without the README's patch would come from whoever owns its name on crates.io.
#[test]
fn only_the_readme_shows_a_dependency_on_einmal() {
    let folders = fs::read_dir(root()).unwrap().map(|entry| entry.unwrap().path());
    let readmes =
        Vec::from_iter(folders.map(|folder| folder.join("README.md")).filter(|page| page.is_file()));
    assert!(readmes.len() >= 12, "{readmes:?}");
    for page in readmes.into_iter().chain(manual()) {
        let text = read(&page);
        let blocks = text.split("```").filter(|block| block.starts_with("toml"));
        let dependency = blocks.flat_map(str::lines).find(|line| line.starts_with("einmal"));
        assert_eq!(dependency, None, "link the README's installation from {}", page.display());
    }
}

#[test]
fn recipe_resolves_against_an_older_lock_file_and_leaves_other_crates_locked() {
    let ((url, commit), application) = (publish(), tempfile::tempdir().unwrap());
    fs::write(application.path().join("lib.rs"), "").unwrap();
    let resolve = |operator: &str, added: &str| {
        let own: String = LOCKED.map(|(name, version)| format!("{name} = '{operator}{version}'\n")).concat();
        let package = "[workspace]\n[package]\nname = 'shop'\nedition = '2021'\n[lib]\npath = 'lib.rs'";
        let manifest = format!("{package}\n[dependencies]\n{own}{added}");
        fs::write(application.path().join("Cargo.toml"), manifest).unwrap();
        run(Command::new(env!("CARGO")).args(["tree", "--depth=1"]).current_dir(&application))
    };
    resolve("=", "").unwrap();
    let plain = resolve("^", &format!("einmal-app = {{ git = '{url}' }}")).unwrap_err();
    assert!(plain.contains("failed to select a version"), "{plain}");

    // Only Einmal's lines are added, because any other new dependency would unlock the crates too.
    let readme = read(&root().join("README.md"));
    let block = readme.split("```").find(|block| block.contains("\n[patch.crates-io]\n")).unwrap();
    let lines = block.lines().filter(|line| line.starts_with("einmal") || line.starts_with("[patch"));
    let recipe = Vec::from_iter(lines).join("\n").replace("<URL>", &url).replace("<commit>", &commit);
    let tree = resolve("^", &recipe).unwrap();
    assert!(tree.contains(&format!("?rev={commit}")) && tree.contains("hex v0.4.2"), "{tree}");
}
