//! Compiles the examples and the manual's listings of the last release against today's crates.
//!
//! They are unpacked into a copy of today's workspace, in which they replace today's examples. The copy has the same
//! lock file and the same features as the lints, so the dependencies are not checked again.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use walkdir::WalkDir;

use super::{Metadata, listings};
use crate::check::DOCKER_FEATURE;
use crate::command::{capture, cargo, run as run_command, without_c_builds};
use crate::test::ALL_CLIENT_FEATURES;

const LAST_RELEASE: &str = "tests/released/last-release.txt";
const BREAKS: &str = "tests/released/breaks";
/// What is taken from the release.
const RELEASED_PATHS: [&str; 3] = ["README.md", "docs", "examples"];
/// The package that is written for the listings, which become its one example.
const LISTINGS: &str = "examples/listings";
/// The release's version of this manifest has the dependencies of its listings.
const MANUAL_MANIFEST: &str = "tests/manual/Cargo.toml";

pub(crate) fn check(root: &Path) -> Result<()> {
    let copy = Metadata::read(root)?.target_directory.join("released/programs");
    let targets = prepare(root, &copy)?;
    let mut check = cargo(root);
    check.args(["check", "--offline", "--keep-going", "--workspace", "--manifest-path"]);
    check.arg(copy.join("Cargo.toml")).args([
        "--features",
        ALL_CLIENT_FEATURES,
        "--features",
        DOCKER_FEATURE,
    ]);
    run_command(check.args(without_c_builds()?).args(targets)).with_context(|| {
        format!(
            "the programs of the last release, in {}, no longer compile. Undo the break, or declare it as \
             {BREAKS}/README.md describes",
            copy.display()
        )
    })
}

/// Writes the workspace `copy`, and returns the arguments that select the release's programs in it.
fn prepare(root: &Path, copy: &Path) -> Result<Vec<String>> {
    let release = read(&root.join(LAST_RELEASE))?;
    let (version, commit) =
        release.trim().split_once(' ').with_context(|| format!("{LAST_RELEASE} must be `VERSION COMMIT`"))?;
    unpack(root, commit, copy)?;
    let mut examples = relabel_examples(copy, version)?;
    write_listings_manifest(root, commit, copy)?;
    apply_breaks(root, version, copy)?;
    write_listings(copy)?;
    examples.push(LISTINGS.into());
    add_current_workspace(root, commit, copy, &examples)?;

    let released = copy.canonicalize()?.join("examples");
    let targets = Metadata::read(copy)?.packages.into_iter().flat_map(|package| package.targets);
    let programs = targets.filter(|target| target.kind == ["bin"] && target.src_path.starts_with(&released));
    let mut arguments: Vec<_> = programs.map(|target| format!("--bin={}", target.name)).collect();
    ensure!(!arguments.is_empty(), "{} has no programs", released.display());
    arguments.push("--example=listings".to_owned());
    Ok(arguments)
}

fn unpack(root: &Path, commit: &str, copy: &Path) -> Result<()> {
    if copy.exists() {
        fs::remove_dir_all(copy)?;
    }
    fs::create_dir_all(copy)?;
    let archive = tempfile::NamedTempFile::new()?;
    capture(git(root).args(["archive", "--output"]).arg(archive.path()).arg(commit).args(RELEASED_PATHS))
        .with_context(|| {
            format!("the commit {commit} is needed. In a shallow clone, run `git fetch --unshallow`")
        })?;
    // `-m` dates the files now. With the commit's date, cargo would not notice that a patch was removed.
    capture(Command::new("tar").arg("-xmf").arg(archive.path()).current_dir(copy)).map(drop)
}

/// Gives the examples the release's version, so that cargo does not confuse them with today's. Returns their folders.
fn relabel_examples(copy: &Path, version: &str) -> Result<Vec<PathBuf>> {
    let mut folders = Vec::new();
    for manifest in files(&copy.join("examples"), "toml")? {
        let text = read(&manifest)?.replace("version = \"0.0.0\"", &format!("version = \"{version}\""));
        fs::write(&manifest, text)?;
        folders.extend(manifest.strip_prefix(copy)?.parent().map(Path::to_owned));
    }
    Ok(folders)
}

/// Applies the patches, and stages the result, so that `git diff` in `copy` prints the next patch.
fn apply_breaks(root: &Path, version: &str, copy: &Path) -> Result<()> {
    let changelog = read(&root.join("CHANGELOG.md"))?;
    capture(git(copy).args(["init", "--quiet"]))?;
    for patch in files(&root.join(BREAKS), "patch")? {
        check_upgrade_step(&read(&patch)?, &changelog, version)
            .with_context(|| patch.display().to_string())?;
        capture(git(copy).arg("apply").arg(&patch))?;
    }
    capture(git(copy).arg("add").args(RELEASED_PATHS)).map(drop)
}

/// Fails unless the first line of `patch` quotes the part of the changelog that is newer than `version`.
fn check_upgrade_step(patch: &str, changelog: &str, version: &str) -> Result<()> {
    let quote =
        patch.lines().next().and_then(|line| line.strip_prefix("Changelog:")).unwrap_or_default().trim();
    ensure!(!quote.is_empty(), "the first line must be `Changelog: `, followed by words of the upgrade step");
    let is_heading_of_release = |line: &&str| line.split_whitespace().take(2).eq(["##", version]);
    ensure!(
        changelog.lines().take_while(|line| !is_heading_of_release(line)).any(|line| line.contains(quote)),
        "CHANGELOG.md has no line with {quote:?} above the section of {version}. Add the upgrade step there"
    );
    Ok(())
}

fn write_listings_manifest(root: &Path, commit: &str, copy: &Path) -> Result<()> {
    let manual = capture(git(root).arg("show").arg(format!("{commit}:{MANUAL_MANIFEST}")))?;
    let manifest =
        listings_manifest(&manual).with_context(|| format!("{MANUAL_MANIFEST} has no dependencies"))?;
    let package = copy.join(LISTINGS);
    fs::create_dir_all(&package)?;
    Ok(fs::write(package.join("Cargo.toml"), manifest)?)
}

fn write_listings(copy: &Path) -> Result<()> {
    let folder = copy.join(LISTINGS).join("examples/listings");
    fs::create_dir_all(&folder)?;
    let mut main = "#![allow(warnings)]\nfn main() {}\n".to_owned();
    let pages = [copy.join("README.md")].into_iter().chain(files(&copy.join("docs"), "md")?);
    for (number, page) in pages.enumerate() {
        let file = format!("{}.rs", page.strip_prefix(copy)?.display()).replace('/', ".");
        fs::write(folder.join(&file), listings::to_module(&read(&page)?))?;
        main += &format!("#[path = {file:?}]\nmod page_{number};\n");
    }
    Ok(fs::write(folder.join("main.rs"), main)?)
}

/// Returns a manifest with the dependencies of the manifest `manual`, and without its targets.
fn listings_manifest(manual: &str) -> Option<String> {
    let dependencies = manual.get(manual.find("\n[dependencies]\n")?..)?;
    Some(format!("[package]\nname = \"listings\"\nedition.workspace = true\n{dependencies}"))
}

/// Links today's crates into `copy`, and makes the released `examples` members beside them.
fn add_current_workspace(root: &Path, commit: &str, copy: &Path, examples: &[PathBuf]) -> Result<()> {
    for entry in fs::read_dir(root)? {
        let folder = entry?.path();
        if folder.join("Cargo.toml").exists() {
            symlink(&folder, copy.join(folder.strip_prefix(root)?))?;
        }
    }
    fs::copy(root.join("Cargo.lock"), copy.join("Cargo.lock"))?;
    let manifest = replace_examples(&read(&root.join("Cargo.toml"))?, examples);
    let manifest = manifest.context("Cargo.toml has no list of members")?;
    let released = capture(git(root).arg("show").arg(format!("{commit}:Cargo.toml")))?;
    Ok(fs::write(copy.join("Cargo.toml"), replace_example_libraries(&manifest, &released))?)
}

fn replace_examples(manifest: &str, examples: &[PathBuf]) -> Option<String> {
    let (before, rest) = manifest.split_once("\nmembers = [")?;
    let (members, after) = rest.split_once(']')?;
    let current = members.split('"').skip(1).step_by(2).map(Path::new);
    let others = current.filter(|member| !member.starts_with("examples"));
    let members: Vec<_> = others.chain(examples.iter().map(PathBuf::as_path)).collect();
    Some(format!("{before}\nmembers = {members:?}{after}"))
}

/// Replaces the workspace's dependencies on packages under `examples` with those of the `released` manifest.
fn replace_example_libraries(manifest: &str, released: &str) -> String {
    let is_example = |line: &&str| line.contains("path = \"examples/");
    let mut lines = Vec::new();
    for line in manifest.lines().filter(|line| !is_example(line)) {
        lines.push(line);
        if line == "[workspace.dependencies]" {
            lines.extend(released.lines().filter(is_example));
        }
    }
    lines.join("\n")
}

/// Returns the files under `folder` that have this extension, sorted by name.
fn files(folder: &Path, extension: &str) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in WalkDir::new(folder).sort_by_file_name() {
        let path = entry?.into_path();
        if path.extension().is_some_and(|other| other == extension) {
            found.push(path);
        }
    }
    Ok(found)
}

fn git(folder: &Path) -> Command {
    let mut git = Command::new("git");
    // A hook exports these, and they would redirect the commands for the copy to the real repository.
    git.env_remove("GIT_DIR").env_remove("GIT_INDEX_FILE").env_remove("GIT_WORK_TREE").current_dir(folder);
    git
}

fn read(file: &Path) -> Result<String> {
    fs::read_to_string(file).with_context(|| file.display().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn break_needs_an_upgrade_step_that_is_newer_than_the_release() {
        let changelog =
            "## Unreleased (0.2.0)\n- Delete `fail_fast`.\n## 0.1.10 - 2027-01-05\n- Rename `a`.\n";
        let check = |patch| check_upgrade_step(patch, changelog, "0.1.10").map_err(|error| error.to_string());
        assert_eq!(check("Changelog: Delete `fail_fast`\ndiff --git"), Ok(()));
        assert!(check("Changelog: Rename `a`\ndiff --git").unwrap_err().contains("Add the upgrade step"));
        for patch in ["diff --git", "Changelog: \ndiff --git"] {
            assert!(check(patch).unwrap_err().contains("the first line"), "{patch}");
        }
    }

    #[test]
    fn released_examples_replace_the_current_ones() {
        let manifest =
            "[workspace]\nmembers = [\n\"core\", \"examples/new\",\n]\ndefault-members = [\"core\"]";
        assert_eq!(
            replace_examples(manifest, &["examples/old".into()]).unwrap(),
            "[workspace]\nmembers = [\"core\", \"examples/old\"]\ndefault-members = [\"core\"]"
        );
    }

    #[test]
    fn released_examples_find_their_libraries_in_the_released_folders() {
        let manifest = |core: &str, library: &str| {
            format!("[workspace.dependencies]\nshared = {{ path = {library:?} }}\ncore = {core:?}")
        };
        assert_eq!(
            replace_example_libraries(&manifest("2", "examples/new"), &manifest("1", "examples/old")),
            manifest("2", "examples/old")
        );
    }

    #[test]
    fn listings_get_the_dependencies_of_the_manual_but_not_its_programs() {
        let dependencies = "\n[dependencies]\na = \"1\"\n[dev-dependencies]\nb = \"1\"\n";
        let manifest = listings_manifest(&format!("[[bin]]\nname = \"tutorial\"{dependencies}")).unwrap();
        assert!(manifest.ends_with(dependencies) && !manifest.contains("tutorial"), "{manifest}");
    }
}
