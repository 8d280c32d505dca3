//! Checks that the edge examples can be cross-compiled with only a Rust toolchain.
//!
//! Their dependency graphs must contain no C code, HTTP, SQL or broker client other than MQTT's, and they must compile
//! for the most common edge target.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail};

use super::graph::{forbidden, names};
use crate::command::{capture, cargo, run as run_command};

const PACKAGES: [&str; 2] = ["--package=einmal-edge", "--package=einmal-gateway"];
const MQTT_CLIENT: &str = "rumqttc-v5-next";
const TARGET: &str = "aarch64-unknown-linux-gnu";

/// Crates that compile C code or search for a C library.
const C_BUILD_CRATES: &[&str] =
    &["autotools", "bindgen", "cc", "cmake", "pkg-config", "system-deps", "vcpkg"];

pub(super) fn dependencies(root: &Path) -> Result<()> {
    let options = ["--edges=normal,build", "--target=all", "--prefix=none"];
    let tree = capture(cargo(root).arg("tree").args(PACKAGES).args(options))?;
    let mut names = names(&tree);
    if !names.remove(MQTT_CLIENT) {
        bail!("`cargo tree` did not list {MQTT_CLIENT}; has its output changed?");
    }
    let found = [forbidden(&names), c_build_crates(&names)].concat();
    if !found.is_empty() {
        bail!("the edge examples depend on {}", found.join(", "));
    }
    Ok(())
}

pub(super) fn compile(root: &Path) -> Result<()> {
    if !is_installed()? {
        eprintln!("warning: NOT CHECKED for {TARGET}: its standard library is not installed");
        eprintln!("warning: install it with: rustup target add {TARGET}");
        return Ok(());
    }
    // Use `check` instead of `build`, because linking would need the target's linker and libc.
    run_command(cargo(root).args(["check", "--target", TARGET]).args(PACKAGES))
}

fn c_build_crates<'a>(names: &BTreeSet<&'a str>) -> Vec<&'a str> {
    names.iter().copied().filter(|name| C_BUILD_CRATES.contains(name)).collect()
}

fn is_installed() -> Result<bool> {
    let rustc = std::env::var_os("RUSTC").unwrap_or_else(|| "rustc".into());
    let libraries = capture(Command::new(rustc).args(["--print", "target-libdir", "--target", TARGET]))
        .context("could not get the target's library directory from rustc")?;
    Ok(Path::new(libraries.trim()).is_dir())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crates_that_build_c_are_found_by_exact_name() {
        let tree = "einmal-edge v0.0.0 (/somewhere)\nlibc v0.2.0\nring v0.17.0\ncc v1.2.0\n";
        assert_eq!(c_build_crates(&names(tree)), ["cc"]);
        assert!(c_build_crates(&names("accelerate v1.0.0\ncc-traits v2.0.0\n")).is_empty());
    }
}
