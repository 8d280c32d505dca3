//! Checks that the profiles `release` and `production` are fully optimised. The settings that speed up the builds of
//! the tests and the quickstart must not affect them.
//!
//! The check asks cargo and make what they would do. Nothing is compiled.

use std::collections::BTreeSet;
use std::io::{Seek, Write};
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::{Map, Value};

use crate::command::{capture, cargo};

const PROGRAMS: [&str; 3] = ["--package=einmal-cli", "--package=einmal-edge", "--package=einmal-examples"];

pub(super) fn run(root: &Path) -> Result<()> {
    for profile in ["release", "production"] {
        let arguments = ["build", "--unit-graph", "--locked", "--profile", profile];
        let unoptimised = not_optimised(&unstable_cargo(root, &[&arguments[..], &PROGRAMS].concat())?)?;
        let unoptimised = Vec::from_iter(unoptimised).join(", ");
        ensure!(unoptimised.is_empty(), "the profile `{profile}` does not fully optimise {unoptimised}");
    }

    let config = unstable_cargo(root, &["config", "get", "--format=json"])?;
    let variables = config.get("env").and_then(Value::as_object).into_iter().flat_map(Map::keys);
    let flags: Vec<_> = variables.filter(|name| name.contains("FLAGS")).collect();
    ensure!(flags.is_empty(), "cargo's configuration sets {flags:?} for every profile");

    let flags = librdkafka_flags(root, "3")?;
    ensure!(flags.is_empty(), "optimised builds compile librdkafka with `{flags}`");
    ensure!(
        !librdkafka_flags(root, "0")?.is_empty(),
        "test builds compile librdkafka with full optimisation"
    );
    Ok(())
}

/// Runs an unstable cargo command, and parses its JSON output.
fn unstable_cargo(root: &Path, arguments: &[&str]) -> Result<Value> {
    let json = capture(cargo(root).env("RUSTC_BOOTSTRAP", "1").arg("-Zunstable-options").args(arguments))?;
    Ok(serde_json::from_str(&json)?)
}

/// Returns the crates that are linked into the programs with an opt-level below 3, or with LTO turned off.
fn not_optimised(graph: &Value) -> Result<BTreeSet<String>> {
    let units = graph.get("units").and_then(Value::as_array).context("the unit graph has no units")?;
    let roots = graph.get("roots").and_then(Value::as_array).context("the unit graph has no roots")?;
    let (mut next, mut seen, mut unoptimised) = (Vec::from_iter(roots), BTreeSet::new(), BTreeSet::new());
    while let Some(index) = next.pop() {
        let unit = index.as_u64().and_then(|index| units.get(usize::try_from(index).ok()?));
        let unit = unit.context("the unit graph refers to a unit that it does not contain")?;
        let text = |pointer| unit.pointer(pointer).and_then(Value::as_str).unwrap_or_default();
        // Build scripts, procedural macros and their dependencies run only during the build.
        if matches!(text("/target/kind/0"), "custom-build" | "proc-macro") || !seen.insert(index.as_u64()) {
            continue;
        }
        if text("/profile/opt_level") != "3" || text("/profile/lto") == "off" {
            unoptimised.insert(text("/target/name").to_owned());
        }
        let dependencies = unit.get("dependencies").and_then(Value::as_array).into_iter().flatten();
        next.extend(dependencies.filter_map(|dependency| dependency.get("index")));
    }
    Ok(unoptimised)
}

/// Returns the compiler flags that `.cargo/librdkafka.mk` adds at this opt-level.
fn librdkafka_flags(root: &Path, opt_level: &str) -> Result<String> {
    let mut makefile = tempfile::tempfile()?;
    makefile.write_all(b"flags: ; @echo $(CFLAGS) $(CPPFLAGS)\n")?;
    makefile.rewind()?;
    let mut make = Command::new("make");
    make.args(["-s", "-f", "-"]).stdin(makefile).env_remove("CFLAGS").env_remove("CPPFLAGS");
    make.current_dir(root).env("MAKEFILES", ".cargo/librdkafka.mk");
    Ok(capture(make.env("CARGO_PKG_NAME", "rdkafka-sys").env("OPT_LEVEL", opt_level))?.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn release_and_production_builds_take_no_shortcuts() {
        run(Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()).unwrap();
    }
}
