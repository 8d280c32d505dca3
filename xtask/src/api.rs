//! `cargo xtask api`: checks that the current public API still has everything that each release had.
//!
//! rustdoc's JSON output is turned into a listing. Each line is one "promise": a fact that a program may rely on,
//! such as a function's signature. One file has the lines of all releases, each after the first release that had it, so
//! no old commit is built. A change is compatible if all of them are in the current listing. `#[doc(hidden)]` items are
//! listed like all others, so hiding an item is compatible, and removing a hidden item is not. Only items whose
//! name starts with `__private` are exempt: they serve Einmal's own crates, which require each other's exact version.
//!
//! The same JSON shows whether the front page of `einmal` or `einmal_app` has grown past its limit.

mod front_page;
mod listing;
mod render;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde::Deserialize;

use crate::check::{DOC_ARGS, DOCKER_FEATURE};
use crate::command::{capture, cargo, run as run_command, without_c_builds};
use crate::test::ALL_CLIENT_FEATURES;
use listing::Listing;

const RELEASED_FILE: &str = "tests/released/api.txt";
/// Lists the exceptions: released lines that may be missing today, because no program can notice the change.
const COMPATIBLE_CHANGES_FILE: &str = "tests/released/api-compatible.txt";
/// The maximum number of names on a crate's front page, including its modules.
const FRONT_PAGE_LIMITS: [(&str, usize); 2] = [("einmal", 50), ("einmal_app", 48)];
const RUSTDOC_FLAGS: [&str; 3] = ["-Zunstable-options", "--output-format=json", "--document-hidden-items"];

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Add the new lines of this version to the listing of the releases, instead of checking.
    #[arg(long, value_name = "VERSION")]
    record: Option<String>,
    /// A checkout of the version to record. The default is the current checkout.
    #[arg(long, requires = "record")]
    checkout: Option<PathBuf>,
}

#[derive(Deserialize)]
struct Metadata {
    packages: Vec<Package>,
    target_directory: PathBuf,
}

#[derive(Deserialize)]
struct Package {
    name: String,
    /// `None` for a package that may be published.
    publish: Option<Vec<String>>,
    features: serde_json::Map<String, serde_json::Value>,
    targets: Vec<Target>,
}

#[derive(Deserialize)]
struct Target {
    name: String,
    kind: Vec<String>,
}

pub(crate) fn run(root: &Path, args: &Args) -> Result<()> {
    let Some(version) = &args.record else { return check(root, cargo(root)) };
    let checkout = args.checkout.as_deref().unwrap_or(root);
    let (Listing { lines, .. }, _) = generate(root, checkout, cargo(checkout), "-Awarnings")?;
    let file = root.join(RELEASED_FILE);
    let released = with_release(&read(&file)?, version, &lines)?;
    fs::write(&file, released).with_context(|| file.display().to_string())
}

fn read(file: &Path) -> Result<String> {
    fs::read_to_string(file).with_context(|| file.display().to_string())
}

/// Splits each line of the releases' listing into its first release and its promise.
fn parse(released: &str) -> Result<Vec<(&str, &str)>> {
    released
        .lines()
        .map(|line| {
            line.split_once(' ').with_context(|| format!("{RELEASED_FILE}: {line:?} names no release"))
        })
        .collect()
}

/// Returns the releases' listing, followed by those of `lines` that no earlier release had.
fn with_release(released: &str, version: &str, lines: &BTreeSet<String>) -> Result<String> {
    let known: BTreeSet<_> = parse(released)?.into_iter().map(|(_, promise)| promise).collect();
    let added = lines.iter().filter(|line| !known.contains(line.as_str()));
    Ok(added.fold(released.to_owned(), |text, line| text + version + " " + line + "\n"))
}

pub(crate) fn check(root: &Path, cargo: Command) -> Result<()> {
    let (mut current, json_dir) = generate(root, root, cargo, "-Dwarnings")?;
    current.lines.extend(read(&root.join(COMPATIBLE_CHANGES_FILE))?.lines().map(str::to_owned));

    let released = read(&root.join(RELEASED_FILE))?;
    let broken = missing(&released, &current)?;
    eprintln!("    {} promises, {} broken", released.lines().count(), broken.len());
    for (version, line) in &broken {
        eprintln!("        since {version}: {line}");
        for similar in similar(line, &current.lines) {
            eprintln!("        now: {similar}");
        }
    }
    ensure!(
        broken.is_empty(),
        "the public API differs from a release's, as listed above. Restore it, or add the old line to {COMPATIBLE_CHANGES_FILE} if no \
         program can notice the change"
    );
    for (name, limit) in FRONT_PAGE_LIMITS {
        front_page::check(&json_dir.join(format!("{name}.json")), limit)?;
    }
    Ok(())
}

/// Returns the released promises that are not in the current listing, each with its first release.
fn missing<'a>(released: &'a str, current: &Listing) -> Result<Vec<(&'a str, &'a str)>> {
    let lines: BTreeSet<_> = current.lines.iter().map(|line| current.normalize(line)).collect();
    let mut promises = parse(released)?;
    promises.retain(|(_, line)| !lines.contains(&current.normalize(line)));
    Ok(promises)
}

/// Returns the current lines for the same item and the same kind of promise as `line`. There are none for a trait
/// implementation that was lost.
fn similar<'a>(line: &str, current: &'a BTreeSet<String>) -> impl Iterator<Item = &'a String> {
    let start = |line: &str| line.split([' ', '(', '<']).take(2).collect::<Vec<_>>().join(" ");
    let expected = start(line);
    current.iter().filter(move |other| !expected.ends_with(" impl") && start(other) == expected)
}

/// Returns the listing of all published libraries in `checkout`, with all features, and the folder of their JSON files.
fn generate(root: &Path, checkout: &Path, mut doc: Command, lint_level: &str) -> Result<(Listing, PathBuf)> {
    let metadata = capture(cargo(checkout).args(["metadata", "--no-deps", "--format-version=1"]))?;
    let Metadata { packages, target_directory } = serde_json::from_str(&metadata)?;
    let published = packages.iter().filter(|package| package.publish.is_none());
    let libraries: Vec<_> = published
        .filter_map(|package| Some((package, package.targets.iter().find(|target| target.kind == ["lib"])?)))
        .collect();

    // Use the same features as `cargo xtask check`, so that the dependencies are checked only once. An old release
    // lacks some of those features.
    let exists = |feature: &&str| {
        let (name, feature) = feature.split_once('/').unwrap_or_default();
        packages.iter().any(|package| package.name == name && package.features.contains_key(feature))
    };
    let features: Vec<_> = ALL_CLIENT_FEATURES.split(',').chain([DOCKER_FEATURE]).filter(exists).collect();
    doc.args(DOC_ARGS).args(["--features", &features.join(",")]);
    doc.args(without_c_builds()?).env("RUSTDOC", root.join("xtask/rustdoc-json.sh"));
    run_command(doc.env("RUSTDOCFLAGS", format!("{} {lint_level}", RUSTDOC_FLAGS.join(" "))))?;

    let json_dir = target_directory.join("doc");
    let mut listing = Listing::default();
    for (_, library) in libraries {
        let file = json_dir.join(format!("{}.json", library.name));
        listing.add_crate(&file).with_context(|| file.display().to_string())?;
    }
    Ok((listing, json_dir))
}
