//! Builds the seeds from Einmal's own tests whenever a target starts, so that no corpus is committed.

use std::fs;
use std::path::Path;

use serde_json::Value;

/// Writes `seeds` to the folder that cargo-fuzz reads as the corpus of `target`.
pub fn write(target: &str, seeds: impl IntoIterator<Item = Vec<u8>>) {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus").join(target);
    fs::create_dir_all(&corpus).unwrap();
    for (index, seed) in seeds.into_iter().enumerate() {
        fs::write(corpus.join(format!("seed-{index}")), seed).unwrap();
    }
}

/// Reads a file of the repository.
#[must_use]
pub fn read(path: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path);
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Returns the string literals of the tests in a Rust file. A literal that is misread is merely a worse seed.
#[must_use]
pub fn literals(path: &str) -> Vec<String> {
    let source = read(path);
    let tests = source.split_once("mod tests {").map_or(&*source, |(_, tests)| tests);
    let mut found = Vec::new();
    for mut line in tests.lines() {
        while let Some((before, rest)) = line.split_once('"') {
            let is_raw = before.ends_with("r#");
            let Some((text, rest)) = rest.split_once(if is_raw { "\"#" } else { "\"" }) else { break };
            found.push(text.to_owned());
            line = rest;
        }
    }
    found
}

/// Returns the [text form](crate::message) of a test vector with the members `headers` and `body`.
#[must_use]
pub fn from_vector(vector: &Value) -> String {
    let headers = vector["headers"].as_object().into_iter().flatten();
    let head: String =
        headers.map(|(name, value)| format!("\n{name}: {}", value.as_str().unwrap_or_default())).collect();
    format!("{head}\n\n{}", vector["body"].as_str().unwrap_or_default())
}

/// Returns the messages that the tests have captured from real producers, in text form.
#[must_use]
pub fn captured_messages() -> Vec<String> {
    let cloud = read("tests/data/cloud/messages.jsonl");
    let mut messages: Vec<_> =
        cloud.lines().map(|line| from_vector(&serde_json::from_str(line).unwrap())).collect();
    messages.push(format!("\n\n{}", read("tests/data/cloud/s3.json")));
    for name in ["changes", "flattened", "keyless", "outbox", "snapshots", "transactions"] {
        for record in read(&format!("tests/data/debezium/{name}.tsv")).lines() {
            if let [_, key, value, headers @ ..] = &record.split('\t').collect::<Vec<_>>()[..] {
                let head: String =
                    headers.iter().map(|it| format!("\n{}", it.replacen('=', ": ", 1))).collect();
                messages.push(format!("key: {key}{head}\n\n{value}"));
            }
        }
    }
    messages
}
