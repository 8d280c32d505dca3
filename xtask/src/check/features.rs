//! Checks that each optional feature pulls in exactly the optional C libraries that it needs, and that the default
//! features pull in none of them.
//!
//! Building librdkafka takes a minute or more, so it is built only twice: with none and with all of einmal-kafka's
//! features. The tests use the same two builds. Single features are checked here, from the dependency graph.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Result, ensure};

use super::graph::names;
use crate::command::{capture, cargo};
use crate::test::{ALL_CLIENT_FEATURES, WITHOUT_C_LIBRARIES};

/// The optional crates that need a C build.
const C_LIBRARIES: [&str; 7] =
    ["openssl-sys", "zstd-sys", "sasl2-sys", "krb5-src", "curl-sys", "ring", "aws-lc-sys"];

/// Each row has a package, a crate that the package always depends on, a list of features, and the C libraries that
/// those features must pull in.
const EXPECTED_C_LIBRARIES: [(&str, &str, &str, &[&str]); 20] = [
    ("einmal-app", "sled", "", &[]),
    ("einmal-app", "rdkafka-sys", "kafka", &["zstd-sys"]),
    ("einmal-kafka", "rdkafka-sys", "", &[]),
    ("einmal-kafka", "rdkafka-sys", "tls", &["openssl-sys"]),
    ("einmal-kafka", "rdkafka-sys", "sasl", &["openssl-sys"]),
    ("einmal-kafka", "rdkafka-sys", "zstd", &["zstd-sys"]),
    ("einmal-kafka", "rdkafka-sys", "tls,sasl,zstd", &["openssl-sys", "zstd-sys"]),
    ("einmal-amqp", "lapin", "", &[]),
    ("einmal-amqp", "lapin", "tls", &["ring"]),
    ("einmal-app", "rumqttc-v5-next", "mqtt", &[]),
    ("einmal-app", "rumqttc-v5-next", "mqtt-tls", &["ring"]),
    ("einmal-nats", "async-nats", "", &["ring"]),
    ("einmal-sqs", "aws-sdk-sqs", "", &[]),
    ("einmal-sqs", "aws-sdk-sqs", "from-env", &["ring"]),
    ("einmal-http", "http", "webhook", &[]),
    ("einmal-http", "http", "webhook-keys", &["ring"]),
    ("einmal-redis", "redis", "", &[]),
    ("einmal-redis", "redis", "tls", &["ring"]),
    ("einmal-postgres", "tokio-postgres", "", &[]),
    ("einmal-postgres", "tokio-postgres", "tls", &["ring"]),
];

pub(super) fn run(root: &Path) -> Result<()> {
    for (package, base_crate, features, expected) in EXPECTED_C_LIBRARIES {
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
        ensure!(
            names.contains(base_crate),
            "`cargo tree` did not list {base_crate}; has its output changed?"
        );
        let found = c_libraries(&names);
        ensure!(
            found == BTreeSet::from_iter(expected.iter().copied()),
            "the features {features:?} of {package} pull in {found:?}, but should pull in {expected:?}"
        );
    }
    compare_test_builds(root)?;
    ensure!(
        !std::fs::read_to_string(root.join("app/Cargo.toml"))?.contains("?/"),
        "a weak feature of einmal-app puts its dependency's pins into the lock files of users who don't enable it"
    );
    Ok(())
}

/// Checks that the second test build has no zstd, and that it shares `core` with the first.
/// Optimising `core` takes minutes.
fn compare_test_builds(root: &Path) -> Result<()> {
    // Returns each crate's name and version, with its features.
    let crates = |selection: &[&str]| -> Result<BTreeSet<(String, String)>> {
        let options = ["tree", "--prefix=none", "--format={p}|{f}|"];
        let tree = capture(cargo(root).args(options).args(selection))?;
        let columns = tree.lines().filter_map(|line| line.rsplit_once('|')?.0.split_once('|'));
        Ok(columns.map(|(package, features)| (package.to_owned(), features.to_owned())).collect())
    };
    let first = crates(&["--workspace", "--features", ALL_CLIENT_FEATURES])?;
    let second = crates(&[&["--workspace"][..], &WITHOUT_C_LIBRARIES].concat())?;
    ensure!(
        !second
            .iter()
            .any(|(package, features)| package.starts_with("rdkafka ") && features.contains("zstd")),
        "the tests without zstd would be built with it: update `WITHOUT_C_LIBRARIES`"
    );
    let core = crates(&["--package=einmal", "--all-features", "--edges=normal,build"])?;
    let is_in_core = |package: &String| core.iter().any(|(other, _)| other == package);
    let different: Vec<_> = second.difference(&first).filter(|(package, _)| is_in_core(package)).collect();
    ensure!(
        different.is_empty(),
        "the tests without zstd would build `core` again, because of other features of {different:?}: enable the missing \
         features in the dev-dependencies in kafka/Cargo.toml"
    );
    Ok(())
}

fn c_libraries<'a>(names: &BTreeSet<&'a str>) -> BTreeSet<&'a str> {
    names.iter().copied().filter(|name| C_LIBRARIES.contains(name)).collect()
}
