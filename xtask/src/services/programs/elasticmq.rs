//! Starts ElasticMQ, an in-memory imitation of Amazon SQS, from jars that Maven downloads.

use std::fs;

use anyhow::Result;
use einmal_services::Service;
use einmal_services::images::ELASTICMQ_VERSION;

use super::jvm::Jars;
use super::{Launcher, SpawnedService, free_port};

pub(super) const JARS: Jars = Jars {
    service: Service::Sqs,
    name: "ElasticMQ",
    version: ELASTICMQ_VERSION,
    pom: include_str!("elasticmq-pom.xml"),
};

pub(super) fn start(launcher: &Launcher<'_>) -> Result<SpawnedService> {
    let mut java = JARS.java(launcher)?;
    let (port, file) = (free_port()?, launcher.dir.join("elasticmq.conf"));
    fs::write(&file, settings(port))?;
    java.arg(format!("-Dconfig.file={}", file.display())).arg("org.elasticmq.server.Main");
    Ok(SpawnedService {
        address: Service::Sqs.address_at("127.0.0.1", port),
        children: vec![("elasticmq", launcher.spawn(&mut java)?)],
        version: Some(format!("ElasticMQ {ELASTICMQ_VERSION}")),
    })
}

/// By default, the API and the statistics page listen on all interfaces.
fn settings(port: u16) -> String {
    format!(
        r#"include classpath("application.conf")
node-address {{ host = "127.0.0.1", port = {port} }}
rest-sqs {{ bind-hostname = "127.0.0.1", bind-port = {port}, sqs-limits = strict }}
rest-stats.enabled = false
"#
    )
}
