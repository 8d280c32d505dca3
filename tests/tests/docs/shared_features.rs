//! Checks which features Einmal enables in the crates that an application is likely to use too.
//!
//! Cargo merges features, so each of them can change how the application behaves. Before you add one to a list here,
//! find out what it changes, and describe that in `docs/reference/dependencies.md`.
//!
//! The application is a package outside the workspace, whose tests and examples enable more. Nothing is compiled.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use crate::{read, root};

const SHARED: &str = "actix-web axum diesel hyper hyper-util lapin rdkafka redis reqwest rustls sea-orm serde serde_json \
    sqlx tokio tokio-postgres tracing tracing-subscriber";

const APPLICATION: &str = r#"
[package]
name = "application"
edition = "2024"

[workspace]

[dependencies]
serde = { version = "1", features = ["derive"] }
serde_json = "1"
tokio = { version = "1", features = ["macros", "rt-multi-thread"] }
tracing = "0.1"
tracing-subscriber = { version = "0.3", default-features = false, features = ["fmt"] }
"#;

/// Each row adds features of `einmal-app` to the rows above it, and lists what that enables.
const ROWS: [(&str, &str); 4] = [
    (
        "sled fjall postgres redis kafka kafka-zstd amqp mqtt http api api-client webhook webhook-keys ops admin \
         metrics-0_25 opentelemetry testkit",
        "axum/form axum/http1 axum/json axum/original-uri axum/tokio hyper-util/client hyper-util/client-legacy \
         hyper-util/client-proxy hyper-util/default hyper-util/http1 hyper-util/server hyper-util/service \
         hyper-util/tokio hyper/client hyper/default hyper/http1 hyper/server lapin/tokio rdkafka/libz \
         rdkafka/tokio rdkafka/zstd redis/aio redis/bytes redis/script redis/tokio-comp serde/alloc \
         serde_json/float_roundtrip serde_json/raw_value tokio-postgres/default tokio-postgres/runtime tokio/bytes \
         tokio/io-util tokio/libc tokio/mio tokio/net tokio/signal tokio/signal-hook-registry tokio/socket2 \
         tokio/sync tokio/time",
    ),
    (
        "sqlx sqlx-0_9 sea-orm-1 sea-orm-2 diesel-async actix-web",
        "actix-web/macros diesel/i-implement-a-third-party-backend-and-opt-into-breaking-changes \
         diesel/postgres_backend diesel/std sea-orm/postgres-array sea-orm/runtime-tokio sea-orm/sea-query-binder \
         sea-orm/sea-query-sqlx sea-orm/sqlx sea-orm/sqlx-core sea-orm/sqlx-dep sea-orm/sqlx-postgres serde/rc \
         sqlx/postgres sqlx/runtime-tokio sqlx/sqlx-postgres tokio/fs tokio/parking_lot tracing/log",
    ),
    (
        "postgres-tls redis-tls amqp-tls mqtt-tls http-destination webhook-destination webhook-fetch kafka-tls \
         schema-registry nats sqs",
        "hyper-util/http2 hyper/http2 lapin/rustls--ring lapin/rustls-native-certs rdkafka/ssl reqwest/json \
         reqwest/native-tls rustls/ring rustls/std rustls/tls12 tokio/process tokio/test-util",
    ),
    (
        "default logs",
        "tracing-subscriber/ansi tracing-subscriber/json tracing-subscriber/nu-ansi-term tracing-subscriber/serde \
         tracing-subscriber/serde_json tracing-subscriber/tracing-serde",
    ),
];

/// Returns each `crate/feature` of the shared crates in the application with a further `dependency`.
fn resolved(dependency: &str) -> BTreeSet<String> {
    let folder = tempfile::tempdir().unwrap();
    fs::create_dir(folder.path().join("src")).unwrap();
    fs::write(folder.path().join("src/main.rs"), "fn main() {}").unwrap();
    fs::write(folder.path().join("Cargo.toml"), format!("{APPLICATION}{dependency}")).unwrap();
    fs::copy(root().join("Cargo.lock"), folder.path().join("Cargo.lock")).unwrap();
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--edges=normal,no-proc-macro", "--target=x86_64-unknown-linux-gnu", "--prefix=none"])
        .args(["--format={p} {f}", "--color=never", "--manifest-path"])
        .arg(folder.path().join("Cargo.toml"))
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let mut found = BTreeSet::new();
    for line in String::from_utf8(output.stdout).unwrap().lines() {
        if let [name, _, features] = line.trim_end_matches("(*)").split_whitespace().collect::<Vec<_>>()[..]
            && SHARED.split(' ').any(|shared| shared == name)
        {
            let public = features.split(',').filter(|feature| !feature.starts_with('_'));
            found.extend(public.map(|feature| format!("{name}/{feature}")));
        }
    }
    found
}

#[test]
fn einmal_enables_only_the_listed_features_in_an_application_outside_the_workspace() {
    let (mut features, mut before, mut unlisted) = (Vec::new(), resolved(""), Vec::new());
    for (added, expected) in ROWS {
        features.extend(added.split_whitespace());
        let path = root().join("app");
        let after = resolved(&format!(
            "einmal-app = {{ path = {path:?}, default-features = false, features = {features:?} }}"
        ));
        let enabled = Vec::from_iter(after.difference(&before).map(String::as_str)).join(" ");
        if enabled != expected {
            unlisted.push((added, enabled));
        }
        before = after;
    }
    assert!(unlisted.is_empty(), "these rows enable other features than they list: {unlisted:#?}");
}

#[test]
fn every_feature_of_einmal_app_is_in_a_row() {
    let manifest = read(&root().join("app/Cargo.toml"));
    let table = manifest.split_once("[features]").unwrap().1.split_once("\n[").unwrap().0;
    let features = table.lines().filter_map(|line| Some(line.split_once(" = [")?.0));
    let listed = ROWS.iter().flat_map(|(features, _)| features.split_whitespace());
    assert_eq!(BTreeSet::from_iter(features), BTreeSet::from_iter(listed));
}
