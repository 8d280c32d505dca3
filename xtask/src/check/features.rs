//! Each feature of the adapters brings what it is for and nothing else, and the default brings none of it.
//!
//! What einmal-kafka's turn on is compiled by two builds of librdkafka, without all and with all of them, which the
//! tests use as well: each build costs a minute or more. That one feature alone is enough for its part is seen here,
//! from the graph.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Result, ensure};

use super::graph::names;
use crate::command::{capture, cargo};

/// What features bring that costs a build of C, by its crates.
const C_LIBRARIES: [&str; 7] =
    ["openssl-sys", "zstd-sys", "sasl2-sys", "krb5-src", "curl-sys", "ring", "aws-lc-sys"];

/// Packages, each with a crate that it always has, and features.
const EXPECTED: [(&str, &str, &str, &[&str]); 13] = [
    ("einmal-kafka", "rdkafka-sys", "", &[]),
    ("einmal-kafka", "rdkafka-sys", "tls", &["openssl-sys"]),
    ("einmal-kafka", "rdkafka-sys", "sasl", &["openssl-sys"]),
    ("einmal-kafka", "rdkafka-sys", "zstd", &["zstd-sys"]),
    ("einmal-kafka", "rdkafka-sys", "tls,sasl,zstd", &["openssl-sys", "zstd-sys"]),
    ("einmal-amqp", "lapin", "", &[]),
    ("einmal-amqp", "lapin", "tls", &["ring"]),
    ("einmal-http", "http", "webhook", &[]),
    ("einmal-http", "http", "webhook-keys", &["ring"]),
    ("einmal-redis", "redis", "", &[]),
    ("einmal-redis", "redis", "tls", &["ring"]),
    ("einmal-postgres", "tokio-postgres", "", &[]),
    ("einmal-postgres", "tokio-postgres", "tls", &["ring"]),
];

pub(super) fn run(root: &Path) -> Result<()> {
    for (package, base_crate, features, expected) in EXPECTED {
        let tree = capture(cargo(root).args([
            "tree",
            "-p",
            package,
            "-e",
            "normal",
            "--features",
            features,
            "--prefix",
            "none",
            "--format",
            "{p}",
        ]))?;
        let names = names(&tree);
        ensure!(names.contains(base_crate), "`cargo tree` did not list {base_crate}; has its output changed?");
        let found = c_libraries(&names);
        ensure!(
            found == BTreeSet::from_iter(expected.iter().copied()),
            "features {features:?} of {package} bring {found:?}"
        );
    }
    Ok(())
}

fn c_libraries<'a>(names: &BTreeSet<&'a str>) -> BTreeSet<&'a str> {
    names.iter().copied().filter(|name| C_LIBRARIES.contains(name)).collect()
}
