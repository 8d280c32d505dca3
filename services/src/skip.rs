//! Handles a test whose service is missing: the test is recorded as skipped, or it fails if services are required.

use std::fs::OpenOptions;
use std::io::Write;
use std::path::PathBuf;
use std::{env, fmt};

use crate::Service;

/// The services and tests that may be skipped even if services are required, from the comma-separated list in
/// `EINMAL_ALLOW_SKIP`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SkipAllowlist(Vec<String>);

impl SkipAllowlist {
    /// Reads the list from the environment.
    #[must_use]
    pub fn from_env() -> Self {
        Self::parse(&env::var("EINMAL_ALLOW_SKIP").unwrap_or_default())
    }

    /// Parses a comma-separated list.
    #[must_use]
    pub fn parse(list: &str) -> Self {
        Self(list.split(',').map(str::trim).filter(|name| !name.is_empty()).map(str::to_owned).collect())
    }

    /// Returns whether `service` may be missing.
    #[must_use]
    pub fn service(&self, service: Service) -> bool {
        self.0.iter().any(|name| name == service.name())
    }

    /// Returns whether a line of the skipped-tests file, `name: reason`, is covered by the list.
    #[must_use]
    pub fn line(&self, line: &str) -> bool {
        let (test, reason) = line.split_once(": ").unwrap_or((line, ""));
        let missing = reason.strip_prefix("no ").and_then(|rest| rest.split_whitespace().next());
        self.0.iter().any(|name| name == test || missing == Some(name))
    }

    /// Returns the names in the list.
    #[must_use]
    pub fn names(&self) -> &[String] {
        &self.0
    }
}

/// Returns the address of `service`. If there is none, records `test` as skipped and returns `None`, and the test
/// should return.
///
/// # Panics
/// If the service is missing, services are required, and the [`SkipAllowlist`] names neither the service nor `test`.
#[must_use]
pub fn address_or_skip(service: Service, test: &str) -> Option<String> {
    let address = service.address();
    if address.is_none() {
        skip(test, service, &format!(": set {}, or run `cargo xtask test`", service.variable()));
    }
    address
}

/// Records that `test` is skipped because a service or a capability of the machine is missing. The test should then
/// return. `missing` must be a single word.
///
/// # Panics
/// If services are required, as under `cargo xtask test`, and the [`SkipAllowlist`] names neither `test` nor
/// `missing`.
pub fn skip(test: &str, missing: impl fmt::Display, hint: &str) {
    let line = format!("{test}: no {missing}");
    let required = env::var("EINMAL_REQUIRE_SERVICES").is_ok_and(|value| value == "1");
    assert!(
        !required || SkipAllowlist::from_env().line(&line),
        "{line}, and EINMAL_REQUIRE_SERVICES=1{hint}"
    );
    // libtest reports the test as passed, and would capture the output of `eprintln!`.
    let _ = writeln!(std::io::stderr(), "SKIPPED {line}");
    let file = env::var_os("EINMAL_SKIPPED_TESTS").map_or_else(default_file, PathBuf::from);
    let appended = OpenOptions::new()
        .create(true)
        .append(true)
        .open(&file)
        .and_then(|mut file| file.write_all(format!("{line}\n").as_bytes()));
    if let Err(error) = appended {
        eprintln!("{}: {error}", file.display());
    }
}

fn default_file() -> PathBuf {
    PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/../target/skipped-tests.txt"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listed_services_and_tests_are_exempt() {
        let allowlist = SkipAllowlist::parse(" kafka, some_test,,");
        assert_eq!(allowlist.names(), ["kafka", "some_test"]);
        assert!(allowlist.service(Service::Kafka));
        assert!(!allowlist.service(Service::Redis));
        assert!(allowlist.line("any: no kafka"));
        assert!(allowlist.line("any: no kafka (it did not start)"));
        assert!(allowlist.line("some_test: no redis"));
        assert!(!allowlist.line("any: no redis"));
        assert!(!allowlist.line("any: kafka is slow"));
        assert!(!allowlist.line("kafkaesque: no time"));
        assert_eq!(SkipAllowlist::parse(""), SkipAllowlist::default());
    }
}
