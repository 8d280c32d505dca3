//! Reports which services are available, with their version and origin, and decides whether a missing service is a
//! failure.

use std::collections::BTreeMap;

use anyhow::{Result, bail};
use einmal_services::{Service, SkipAllowlist, redact_url};

/// A service that responds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RunningService {
    pub(super) address: String,
    pub(super) version: String,
    pub(super) origin: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Availability {
    Available(RunningService),
    /// The service is not installed or not started.
    Missing(String),
    /// The service should be available, but failed to start or to respond.
    Failed(String),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Report(BTreeMap<Service, Availability>);

impl Report {
    pub(super) fn add(&mut self, service: Service, availability: Availability) {
        self.0.insert(service, availability);
    }

    /// Prints the report to standard error. Standard output is reserved for the `export` lines.
    pub(crate) fn print(&self) {
        let allowlist = SkipAllowlist::from_env();
        if self.0.is_empty() && allowlist.names().is_empty() {
            return;
        }
        eprintln!("\nservices:");
        for line in self.lines() {
            eprintln!("    {line}");
        }
        if !allowlist.names().is_empty() {
            eprintln!("    may be missing (EINMAL_ALLOW_SKIP): {}", allowlist.names().join(", "));
        }
    }

    fn lines(&self) -> Vec<String> {
        self.0
            .iter()
            .map(|(service, availability)| match availability {
                Availability::Available(RunningService { address, version, origin }) => {
                    format!("{service:<9} real, {version}, from {origin}, at {}", redact_url(address))
                }
                Availability::Missing(reason) => format!("{service:<9} MISSING: {reason}"),
                Availability::Failed(reason) => format!("{service:<9} FAILED: {reason}"),
            })
            .collect()
    }

    /// Returns the environment variable and the address of each available service.
    pub(crate) fn addresses(&self) -> Vec<(&'static str, &str)> {
        self.0
            .iter()
            .filter_map(|(service, availability)| match availability {
                Availability::Available(found) => Some((service.variable(), found.address.as_str())),
                _ => None,
            })
            .collect()
    }

    /// Prints `export` lines for `eval "$(cargo xtask services up)"`. Addresses that are already set are left out.
    pub(super) fn print_exports(&self) {
        for (variable, address) in self.addresses() {
            if std::env::var(variable).as_deref() != Ok(address) {
                println!("export {variable}='{address}'");
            }
        }
    }

    /// Fails if a service has failed, or if a service is missing while services are required.
    pub(crate) fn ensure_available(&self, allowlist: &SkipAllowlist) -> Result<()> {
        let failures = self.failures(allowlist, are_required());
        if !failures.is_empty() {
            let names: Vec<_> = failures.iter().map(|service| service.name()).collect();
            bail!("these services are unavailable: {}", names.join(", "));
        }
        Ok(())
    }

    fn failures(&self, allowlist: &SkipAllowlist, are_required: bool) -> Vec<Service> {
        self.0
            .iter()
            .filter(|(service, availability)| match availability {
                Availability::Available(_) => false,
                Availability::Missing(_) => are_required && !allowlist.service(**service),
                Availability::Failed(_) => !allowlist.service(**service),
            })
            .map(|(service, _)| *service)
            .collect()
    }
}

/// Returns whether a missing service or a skipped test counts as a failure.
pub(crate) fn are_required() -> bool {
    let ci = std::env::var("CI").ok();
    let require = std::env::var("EINMAL_REQUIRE_SERVICES").ok();
    are_required_by(ci.as_deref(), require.as_deref())
}

fn are_required_by(ci: Option<&str>, require_services: Option<&str>) -> bool {
    ci == Some("true") || require_services == Some("1")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report() -> Report {
        let mut report = Report::default();
        report.add(Service::Redis, Availability::Missing("no apt-get".to_owned()));
        report.add(Service::Kafka, Availability::Failed("it ended".to_owned()));
        report.add(
            Service::RabbitMq,
            Availability::Available(RunningService {
                address: "amqp://me:secret@localhost:1/v".to_owned(),
                version: "3.10.8".to_owned(),
                origin: "EINMAL_AMQP_URL".to_owned(),
            }),
        );
        report
    }

    #[test]
    fn report_lists_each_service_and_hides_passwords() {
        assert_eq!(
            report().lines(),
            [
                "kafka     FAILED: it ended",
                "rabbitmq  real, 3.10.8, from EINMAL_AMQP_URL, at amqp://me:***@localhost:1/v",
                "redis     MISSING: no apt-get",
            ]
        );
        assert_eq!(report().addresses(), [("EINMAL_AMQP_URL", "amqp://me:secret@localhost:1/v")]);
    }

    #[test]
    fn missing_service_fails_only_if_services_are_required() {
        let none = SkipAllowlist::default();
        assert_eq!(report().failures(&none, false), [Service::Kafka]);
        assert_eq!(report().failures(&none, true), [Service::Kafka, Service::Redis]);
        assert_eq!(report().failures(&SkipAllowlist::parse("redis"), true), [Service::Kafka]);
        assert_eq!(report().failures(&SkipAllowlist::parse("redis,kafka"), true), []);
    }

    #[test]
    fn services_are_required_in_ci_or_on_request() {
        assert!(!are_required_by(None, None));
        assert!(!are_required_by(Some("false"), Some("0")));
        assert!(!are_required_by(Some(""), Some("")));
        assert!(are_required_by(Some("true"), None));
        assert!(are_required_by(None, Some("1")));
    }
}
