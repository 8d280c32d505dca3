//! Checks that `core` does not depend on any broker client, HTTP crate or SQL crate, and that the quickstart and plain
//! `cargo test` build no client that they do not use.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Result, bail};

use crate::command::{capture, cargo};
use crate::test::DEFAULT_MEMBERS;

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
    check_quickstart(root)?;
    // Without a package, `cargo tree` shows the default members, including their dev-dependencies.
    let members = capture(cargo(root).args(["tree", "--depth", "0", "--prefix", "none"]))?;
    check_default_members(&members, &capture(cargo(root).args(["tree", "--prefix", "none"]))?)
}

fn check_default_members(members: &str, tree: &str) -> Result<()> {
    let members = names(members);
    if members != BTreeSet::from(DEFAULT_MEMBERS) {
        bail!("the default members are {members:?}: update DEFAULT_MEMBERS in xtask/src/test.rs");
    }
    let is_slow = |name: &&str| name.starts_with("aws-") || ["rdkafka-sys", "openssl-sys"].contains(name);
    if let Some(name) = names(tree).into_iter().find(is_slow) {
        bail!("plain `cargo test` builds {name}: move the tests that need it to einmal-tests");
    }
    Ok(())
}

fn check_quickstart(root: &Path) -> Result<()> {
    let tree =
        capture(cargo(root).args(["tree", "-p", "einmal-examples", "-e", "normal", "--prefix", "none"]))?;
    if let Some(client) = ["async-nats", "aws-sdk-sqs"].into_iter().find(|name| names(&tree).contains(name)) {
        bail!("the quickstart depends on {client}, which slows down its first build");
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
    fn default_members_must_be_listed_and_build_no_slow_client() {
        let members = DEFAULT_MEMBERS.join("\n");
        assert!(check_default_members(&members, TREE).is_ok());
        assert!(check_default_members("einmal v0.1.0", TREE).is_err());
        for client in ["rdkafka-sys", "aws-sdk-sqs"] {
            assert!(check_default_members(&members, &format!("{TREE}{client} v1.0.0")).is_err());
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
