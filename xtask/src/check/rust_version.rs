//! Checks that the published crates, the quickstart and plain `cargo test` have no dependency that needs a newer Rust than
//! the workspace's `rust-version`.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use serde::Deserialize;

use crate::command::{capture, cargo};

/// These features are enabled only by users who already have that library, and the Rust that it needs.
const EXEMPT_FEATURES: [&str; 3] = ["actix-web", "sea-orm-2", "sqlx-0_9"];

#[derive(Deserialize)]
struct Metadata {
    packages: Vec<Package>,
    workspace_members: Vec<String>,
}

#[derive(Deserialize)]
struct Package {
    id: String,
    name: String,
    version: String,
    rust_version: Option<String>,
    /// An empty list for an unpublished package.
    publish: Option<Vec<String>>,
    #[serde(default)]
    features: BTreeMap<String, Vec<String>>,
}

type Version = (u64, u64, u64);

pub(super) fn run(root: &Path) -> Result<()> {
    let json = capture(cargo(root).args([
        "metadata",
        "--format-version",
        "1",
        "--all-features",
        // Also fail if the lock file does not match the manifests.
        "--locked",
    ]))?;
    let mut metadata: Metadata = serde_json::from_str(&json).context("cannot read `cargo metadata`")?;
    let tree = ["tree", "--target=all", "--prefix=none", "--format=|{p} "];
    let built =
        capture(cargo(root).args(tree).args(built_by_users(&metadata)))? + &capture(cargo(root).args(tree))?;
    ensure!(built.contains("|sled v"), "`cargo tree` did not list sled; has its output changed?");
    metadata.packages.retain(|package| built.contains(&format!("|{} v{} ", package.name, package.version)));
    let newer = newer_than_declared(&metadata)?;
    if !newer.is_empty() {
        bail!("these dependencies need a newer Rust than the workspace's rust-version: {}", newer.join(", "));
    }
    Ok(())
}

/// Returns the arguments that select the quickstart, and the published crates with all features that are not exempt.
fn built_by_users(metadata: &Metadata) -> Vec<String> {
    let mut arguments = vec!["--edges=normal,build".to_owned(), "--package=einmal-examples".to_owned()];
    for Package { id, name, publish, features, .. } in &metadata.packages {
        if publish.is_none() && metadata.workspace_members.contains(id) {
            arguments.push(format!("--package={name}"));
            let checked = features.keys().filter(|feature| !EXEMPT_FEATURES.contains(&feature.as_str()));
            arguments.extend(checked.map(|feature| format!("--features={name}/{feature}")));
        }
    }
    arguments
}

fn newer_than_declared(metadata: &Metadata) -> Result<Vec<String>> {
    let (members, dependencies): (Vec<_>, Vec<_>) =
        metadata.packages.iter().partition(|package| metadata.workspace_members.contains(&package.id));

    let mut declared = None;
    for member in members {
        let version =
            required_version(member)?.with_context(|| format!("{} declares no rust-version", member.name))?;
        // The lowest `rust-version` of any member is the one that must hold.
        declared = Some(declared.map_or(version, |lowest: Version| lowest.min(version)));
    }
    let declared = declared.context("the workspace has no members")?;

    let mut newer = Vec::new();
    for package in dependencies {
        if required_version(package)?.is_some_and(|version| version > declared) {
            let requirement = package.rust_version.as_deref().unwrap_or_default();
            newer.push(format!("{} {} ({requirement})", package.name, package.version));
        }
    }
    Ok(newer)
}

fn required_version(package: &Package) -> Result<Option<Version>> {
    package
        .rust_version
        .as_deref()
        .map(|text| parse(text).with_context(|| format!("{}: invalid rust-version `{text}`", package.name)))
        .transpose()
}

/// Parses a version of one to three parts. `1.88` equals `1.88.0`.
fn parse(text: &str) -> Option<Version> {
    let mut parts = text.split('.').map(|part| part.parse().ok());
    let version = (parts.next()??, parts.next().unwrap_or(Some(0))?, parts.next().unwrap_or(Some(0))?);
    parts.next().is_none().then_some(version)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn package(name: &str, rust_version: Option<&str>) -> Package {
        Package {
            id: name.to_owned(),
            name: name.to_owned(),
            version: "1.2.3".to_owned(),
            rust_version: rust_version.map(str::to_owned),
            publish: None,
            features: BTreeMap::new(),
        }
    }

    fn workspace(member: Option<&str>, dependencies: &[(&str, Option<&str>)]) -> Metadata {
        let mut packages = vec![package("member", member)];
        packages.extend(dependencies.iter().map(|(name, requirement)| package(name, *requirement)));
        Metadata { packages, workspace_members: vec!["member".to_owned()] }
    }

    #[test]
    fn reads_versions_of_one_to_three_parts() {
        assert_eq!(parse("1"), Some((1, 0, 0)));
        assert_eq!(parse("1.88"), Some((1, 88, 0)));
        assert_eq!(parse("1.88.2"), Some((1, 88, 2)));
        for invalid in ["", "1.", "1.88.0.1", "1.x", "nightly"] {
            assert_eq!(parse(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn versions_compare_as_numbers() {
        assert!(parse("1.100") > parse("1.88"));
        assert!(parse("1.88.0") == parse("1.88"));
        assert!(parse("1.88.1") > parse("1.88"));
    }

    #[test]
    fn dependencies_with_an_equal_older_or_no_rust_version_pass() {
        let metadata =
            workspace(Some("1.88"), &[("same", Some("1.88.0")), ("old", Some("1.9")), ("mute", None)]);
        assert!(newer_than_declared(&metadata).unwrap().is_empty());
    }

    #[test]
    fn dependencies_with_a_newer_rust_version_are_reported() {
        let metadata = workspace(Some("1.88"), &[("new", Some("1.90")), ("old", Some("1.60"))]);
        assert_eq!(newer_than_declared(&metadata).unwrap(), ["new 1.2.3 (1.90)"]);
    }

    #[test]
    fn lowest_rust_version_of_the_members_is_the_limit() {
        let mut metadata = workspace(Some("1.90"), &[("dep", Some("1.88"))]);
        metadata.packages.push(package("humble", Some("1.80")));
        metadata.workspace_members.push("humble".to_owned());
        assert_eq!(newer_than_declared(&metadata).unwrap(), ["dep 1.2.3 (1.88)"]);
    }

    #[test]
    fn member_without_a_rust_version_is_an_error() {
        let error = newer_than_declared(&workspace(None, &[])).unwrap_err();
        assert!(error.to_string().contains("member declares no rust-version"));
    }

    #[test]
    fn cargo_metadata_output_is_parsed() {
        let json = r#"{
            "packages": [
                {"id": "path+x#einmal@0.1.0", "name": "einmal", "version": "0.1.0", "rust_version": "1.88", "edition": "2024"},
                {"id": "registry+y#sled@0.34.7", "name": "sled", "version": "0.34.7", "rust_version": null}
            ],
            "workspace_members": ["path+x#einmal@0.1.0"],
            "version": 1
        }"#;
        let metadata = serde_json::from_str(json).unwrap();
        assert!(newer_than_declared(&metadata).unwrap().is_empty());
    }
}
