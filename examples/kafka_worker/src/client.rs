//! Reads librdkafka settings from flags and from a file. Their values are never shown, because they can be secrets.

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use anyhow::{Context, Result};
use rdkafka::ClientConfig;
use rdkafka::error::KafkaError;

#[derive(Debug, clap::Args)]
pub(crate) struct ClientArgs {
    /// A comma-separated list of broker addresses.
    #[arg(long, env = "EINMAL_KAFKA_BROKERS", value_name = "HOST:PORT", default_value = "localhost:9092")]
    brokers: String,
    /// An additional librdkafka setting. This flag can be repeated. Other users of the machine can see command-line
    /// flags, so pass passwords with --properties. TLS needs a build with `--features tls`.
    #[arg(long, value_name = "NAME=VALUE")]
    set: Vec<Property>,
    /// A file with one librdkafka setting per line. Lines that start with `#` are comments. --set takes precedence.
    #[arg(long, env = "EINMAL_KAFKA_PROPERTIES", value_name = "FILE")]
    properties: Option<PathBuf>,
}

/// An invalid setting. The message gives the setting's location, but not its value.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct BadProperty(String);

impl fmt::Display for BadProperty {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for BadProperty {}

/// A setting's name and value, or `None` if the text is malformed. Parsing does not fail, because clap would echo the
/// text, which can be a password. [`Property::apply`] reports the error instead.
#[derive(Clone, PartialEq, Eq)]
struct Property(Option<(String, String)>);

impl FromStr for Property {
    type Err = std::convert::Infallible;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let halves = text.split_once('=').map(|(name, value)| (name.trim(), value.trim()));
        let halves = halves.filter(|(name, _)| !name.is_empty());
        Ok(Self(halves.map(|(name, value)| (name.to_owned(), value.to_owned()))))
    }
}

impl fmt::Debug for Property {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Property({:?})", self.0.as_ref().map(|(name, _)| name))
    }
}

impl Property {
    fn apply(&self, client: &mut ClientConfig, location: &str) -> Result<(), BadProperty> {
        let Some((name, value)) = &self.0 else {
            return Err(BadProperty(format!("{location} is not NAME=VALUE")));
        };
        let flag = match name.as_str() {
            "bootstrap.servers" | "metadata.broker.list" => "--brokers",
            "group.id" => "--group",
            _ => {
                client.set(name, value);
                return Ok(());
            }
        };
        Err(BadProperty(format!("{location} sets {name}: use {flag}")))
    }
}

impl ClientArgs {
    /// Returns the client settings, without a consumer group.
    pub(crate) fn config(&self) -> Result<ClientConfig> {
        let mut client = ClientConfig::new();
        if let Some(path) = &self.properties {
            read_properties(path, &mut client)?;
        }
        for (number, property) in self.set.iter().enumerate() {
            property.apply(&mut client, &format!("--set number {}", number + 1))?;
        }
        client.set("bootstrap.servers", &self.brokers);
        einmal_kafka::tidy(&mut client)?;
        Ok(client)
    }
}

fn read_properties(path: &Path, client: &mut ClientConfig) -> Result<()> {
    let shown = path.display();
    let text =
        std::fs::read_to_string(path).with_context(|| format!("could not read the properties in {shown}"))?;
    for (number, line) in text.lines().enumerate() {
        let line = einmal::connect::trimmed(line);
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let Ok(property) = line.parse::<Property>();
        property.apply(client, &format!("line {} of {shown}", number + 1))?;
    }
    Ok(())
}

/// Converts an error from creating a client, and removes the setting's value, which rdkafka's message includes.
pub(crate) fn without_values(error: KafkaError) -> anyhow::Error {
    match error {
        KafkaError::ClientConfig(_, _, name, _) => {
            BadProperty(format!("librdkafka refuses the setting `{name}` or its value")).into()
        }
        error => error.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(set: &[&str], file: Option<&Path>) -> ClientArgs {
        ClientArgs {
            brokers: "b:1".to_owned(),
            set: set.iter().map(|text| text.parse().unwrap()).collect(),
            properties: file.map(Path::to_owned),
        }
    }

    #[test]
    fn flags_override_the_properties_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "# ours\n\nsasl.password = a=b \nacks=1\n").unwrap();
        let client = args(&["acks=all"], Some(file.path())).config().unwrap();
        let get = |name| client.get(name);
        assert_eq!((get("sasl.password"), get("acks")), (Some("a=b"), Some("all")));
        assert_eq!(get("bootstrap.servers"), Some("b:1"));
    }

    #[test]
    fn invalid_property_is_reported_without_its_value() {
        let refused = |args: &ClientArgs| {
            let error = args.config().unwrap_err();
            assert!(error.is::<BadProperty>());
            let shown = format!("{error:#} {error:?} {args:?}");
            assert!(!shown.contains("hunter2"), "{shown}");
            error.to_string()
        };
        assert_eq!(refused(&args(&["a=hunter2", "hunter2"], None)), "--set number 2 is not NAME=VALUE");
        assert_eq!(refused(&args(&["group.id=hunter2"], None)), "--set number 1 sets group.id: use --group");
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "a=hunter2\nsasl.password hunter2\n").unwrap();
        assert!(refused(&args(&[], Some(file.path()))).starts_with("line 2 of "));

        let client = args(&["sasl.pasword=hunter2"], None).config().unwrap();
        let created = client.create::<rdkafka::producer::BaseProducer>();
        let error = without_values(created.map(drop).unwrap_err());
        assert_eq!(format!("{error:#}"), "librdkafka refuses the setting `sasl.pasword` or its value");
    }
}
