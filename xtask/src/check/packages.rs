//! Checks that each published package has what crates.io and docs.rs need, and that `cargo package-all` includes it.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use serde_json::Value;

use crate::command::{capture, cargo};

#[derive(Deserialize)]
struct Workspace {
    packages: Vec<Package>,
}

#[derive(Default, Deserialize)]
struct Package {
    name: String,
    manifest_path: PathBuf,
    /// An empty list for an unpublished package.
    publish: Option<Vec<String>>,
    description: Option<String>,
    license: Option<String>,
    readme: Option<String>,
    metadata: Value,
}

pub(super) fn run(root: &Path) -> Result<()> {
    let json = capture(cargo(root).args(["metadata", "--format-version=1", "--no-deps"]))?;
    let workspace: Workspace = serde_json::from_str(&json).context("cannot read `cargo metadata`")?;
    let config =
        fs::read_to_string(root.join(".cargo/config.toml")).context("cannot read .cargo/config.toml")?;
    let mut problems = Vec::new();
    for package in workspace.packages.iter().filter(|package| package.publish.is_none()) {
        problems
            .extend(missing(package, &config).iter().map(|need| format!("{} needs {need}", package.name)));
    }
    ensure!(problems.is_empty(), "{}", problems.join("; "));
    Ok(())
}

/// Returns the requirements that `package` does not meet. `config` is the text of `.cargo/config.toml`.
fn missing(package: &Package, config: &str) -> Vec<&'static str> {
    let read = |file: &str| fs::read_to_string(package.manifest_path.with_file_name(file)).ok();
    let readme = package.readme.as_deref().and_then(read);
    let alias = config.split("\"\"\"").find(|text| text.starts_with("package ")).unwrap_or_default();
    let requirements = [
        ("a description", package.description.is_some()),
        ("a licence", package.license.is_some()),
        ("LICENSE-APACHE", read("LICENSE-APACHE").is_some()),
        ("LICENSE-MIT", read("LICENSE-MIT").is_some()),
        ("a README without relative links", readme.is_some_and(|text| !has_relative_link(&text))),
        ("[package.metadata.docs.rs]", package.metadata.pointer("/docs/rs").is_some()),
        ("an entry in the alias `package-all`", alias.split_whitespace().any(|word| word == package.name)),
    ];
    requirements.into_iter().filter(|(_, is_met)| !is_met).map(|(name, _)| name).collect()
}

fn has_relative_link(markdown: &str) -> bool {
    let mut targets = markdown.split("](").skip(1).chain(markdown.split("]: ").skip(1));
    targets.any(|target| !["https://", "http://", "#"].iter().any(|start| target.starts_with(start)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn package_without_metadata_or_files_meets_no_requirement() {
        let folder = tempfile::tempdir().unwrap();
        let manifest_path = folder.path().join("Cargo.toml");
        let package = Package { name: "einmal".to_owned(), manifest_path, ..Package::default() };
        assert_eq!(missing(&package, r#"package-all = """package -p einmal-app""""#).len(), 7);
    }

    #[test]
    fn only_links_to_files_are_relative() {
        assert!(has_relative_link("[guide](../docs/tutorial.md)"));
        assert!(has_relative_link("[guide]: docs/tutorial.md"));
        assert!(!has_relative_link("[API](https://docs.rs/einmal) and [features](#features)"));
    }
}
