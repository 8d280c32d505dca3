//! Checks that the edge examples can be cross-compiled with only a Rust toolchain.
//!
//! Their dependency graphs must contain no C code, no HTTP client or server, no SQL, and no broker client but MQTT's.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Result, bail};

use super::graph::{forbidden, names};
use crate::command::{capture, cargo};

pub(crate) const PACKAGES: [&str; 2] = ["--package=einmal-edge", "--package=einmal-gateway"];
const MQTT_CLIENT: &str = "rumqttc-v5-next";
/// `check_status` takes this crate's types. It is pure Rust, does no I/O, and adds no other crate.
const HTTP_TYPES: &str = "http";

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
    names.remove(HTTP_TYPES);
    let found = [forbidden(&names), c_build_crates(&names)].concat();
    if !found.is_empty() {
        bail!("the edge examples depend on {}", found.join(", "));
    }
    Ok(())
}

fn c_build_crates<'a>(names: &BTreeSet<&'a str>) -> Vec<&'a str> {
    names.iter().copied().filter(|name| C_BUILD_CRATES.contains(name)).collect()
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
