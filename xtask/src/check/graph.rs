//! Checks that `core` does not depend on any broker client, HTTP crate or SQL crate, and that the quickstart and plain
//! `cargo test` build no client that they do not use.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Result, bail};

use crate::command::{capture, cargo};

/// The crates that `core` must not depend on. Names are compared exactly, not by prefix.
const FORBIDDEN: &[&str] = &[
    // Brokers.
    "amqprs",
    "async-nats",
    "aws-sdk-sqs",
    "fe2o3-amqp",
    "kafka",
    "lapin",
    "nats",
    "paho-mqtt",
    "pulsar",
    "rdkafka",
    "rdkafka-sys",
    "rskafka",
    "rumqttc",
    "rumqttc-v5-next",
    "samsa",
    // HTTP.
    "actix-http",
    "actix-web",
    "axum",
    "axum-core",
    "curl",
    "h2",
    "h3",
    "http",
    "http-body",
    "hyper",
    "hyper-util",
    "isahc",
    "poem",
    "reqwest",
    "rocket",
    "surf",
    "tonic",
    "tower-http",
    "ureq",
    "warp",
    // SQL and database servers.
    "deadpool-postgres",
    "diesel",
    "fred",
    "libsqlite3-sys",
    "mongodb",
    "mysql",
    "mysql_async",
    "postgres",
    "postgres-protocol",
    "redis",
    "rusqlite",
    "sea-orm",
    "sqlx",
    "sqlx-core",
    "tiberius",
    "tokio-postgres",
];

pub(super) fn run(root: &Path) -> Result<()> {
    let tree = capture(cargo(root).args([
        "tree",
        "-p",
        "einmal",
        "-e",
        "normal",
        "--all-features",
        // Include the dependencies of all platforms, not only those of the host.
        "--target",
        "all",
        "--prefix",
        "none",
        "--format",
        "{p}",
    ]))?;
    let names = names(&tree);
    if !names.contains("einmal") {
        bail!("`cargo tree` did not list einmal itself; has its output changed?");
    }
    let found = forbidden(&names);
    if !found.is_empty() {
        bail!("core depends on {}", found.join(", "));
    }
    let quickstart = ["tree", "-p=einmal-quickstart", "-e=normal", "--prefix=none"];
    check_first_build(
        "the quickstart",
        &capture(cargo(root).args(quickstart))?,
        &["rdkafka", "rdkafka-sys"],
    )?;
    // Without a package, `cargo tree` shows the default members, including their dev-dependencies.
    check_first_build("plain `cargo test`", &capture(cargo(root).args(["tree", "--prefix=none"]))?, &["http"])
}

/// Checks that one of the README's commands builds no slow crate, apart from those that it needs.
fn check_first_build(command: &str, tree: &str, needed: &[&str]) -> Result<()> {
    let is_slow = |name: &&str| FORBIDDEN.contains(name) || ["fjall", "openssl-sys", "rustls"].contains(name);
    if let Some(name) = names(tree).into_iter().filter(is_slow).find(|name| !needed.contains(name)) {
        bail!("{command} builds {name}, which a newcomer would have to wait for");
    }
    Ok(())
}

/// Returns the crate names in the output of `cargo tree`. Each line starts with `name v1.2.3`.
pub(super) fn names(tree: &str) -> BTreeSet<&str> {
    tree.lines().filter_map(|line| line.split_whitespace().next()).collect()
}

pub(super) fn forbidden<'a>(names: &BTreeSet<&'a str>) -> Vec<&'a str> {
    names.iter().copied().filter(|name| FORBIDDEN.contains(name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TREE: &str = "\
einmal v0.1.0 (/somewhere/core)
async-trait v0.1.92 (proc-macro)
bytes v1.12.2
sled v0.34.7
bytes v1.12.2 (*)

";

    #[test]
    fn crate_names_are_parsed_from_cargo_tree() {
        let expected = BTreeSet::from(["einmal", "async-trait", "bytes", "sled"]);
        assert_eq!(names(TREE), expected);
    }

    #[test]
    fn first_build_has_only_the_slow_crates_that_it_needs() {
        for name in ["rdkafka-sys", "aws-sdk-sqs", "fjall", "axum"] {
            let tree = format!("{TREE}{name} v1.0.0");
            assert!(check_first_build("a command", &tree, &[]).is_err());
            assert!(check_first_build("a command", &tree, &[name]).is_ok());
        }
    }

    #[test]
    fn a_clean_tree_passes() {
        assert!(forbidden(&names(TREE)).is_empty());
    }

    #[test]
    fn forbidden_crates_are_reported() {
        let tree = format!("{TREE}rdkafka v0.39.0\nhttp v1.4.0 (*)\n");
        assert_eq!(forbidden(&names(&tree)), ["http", "rdkafka"]);
    }

    #[test]
    fn similar_crate_names_are_allowed() {
        let tree = format!("{TREE}httparse v1.10.1\nredis-protocol v6.0.0\nmy-rdkafka v1.0.0\n");
        assert!(forbidden(&names(&tree)).is_empty());
    }
}
