//! Starts a single Kafka node that is both broker and controller, from jars that Maven downloads.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::Result;
use einmal_services::Service;
use einmal_services::images::{KAFKA_SETTINGS, KAFKA_VERSION};

use super::jvm::Jars;
use super::{Launcher, SpawnedService, free_port};

/// `einmal-tests-001` in base64. All test clusters can share this ID.
const CLUSTER_ID: &str = "ZWlubWFsLXRlc3RzLTAwMQ";

pub(super) const JARS: Jars = Jars {
    service: Service::Kafka,
    name: "Kafka",
    version: KAFKA_VERSION,
    pom: include_str!("kafka-pom.xml"),
};

pub(super) fn start(launcher: &Launcher<'_>) -> Result<SpawnedService> {
    let (port, controller) = (free_port()?, free_port()?);
    let properties = launcher.dir.join("server.properties");
    fs::write(&properties, settings(&launcher.dir.join("data"), port, controller))?;
    let logging = launcher.dir.join("log4j2.properties");
    fs::write(&logging, LOGGING)?;

    let java = |class: &str| -> Result<Command> {
        let mut command = JARS.java(launcher)?;
        command.arg(format!("-Dlog4j2.configurationFile={}", logging.display())).arg(class);
        Ok(command)
    };
    launcher.run(
        java("kafka.tools.StorageTool")?
            .arg("format")
            .args(["--cluster-id", CLUSTER_ID, "--config"])
            .arg(&properties),
    )?;
    let child = launcher.spawn(java("kafka.Kafka")?.arg(&properties))?;
    Ok(SpawnedService {
        address: Service::Kafka.address_at("127.0.0.1", port),
        children: vec![("kafka", child)],
        version: Some(KAFKA_VERSION.to_owned()),
    })
}

fn settings(data: &Path, port: u16, controller: u16) -> String {
    let mut lines = vec![
        "node.id=1".to_owned(),
        "process.roles=broker,controller".to_owned(),
        format!("listeners=PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:{controller}"),
        format!("advertised.listeners=PLAINTEXT://127.0.0.1:{port}"),
        "controller.listener.names=CONTROLLER".to_owned(),
        "listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT".to_owned(),
        format!("controller.quorum.voters=1@127.0.0.1:{controller}"),
        format!("log.dirs={}", data.display()),
        // Size the thread pools for two cores.
        "num.network.threads=2".to_owned(),
        "num.io.threads=2".to_owned(),
        "background.threads=2".to_owned(),
    ];
    lines.extend(KAFKA_SETTINGS.iter().map(|(name, value)| format!("{name}={value}")));
    lines.join("\n") + "\n"
}

const LOGGING: &str = "\
rootLogger.level=info
rootLogger.appenderRef.out.ref=out
appender.out.type=Console
appender.out.name=out
appender.out.layout.type=PatternLayout
appender.out.layout.pattern=[%d] %p %m (%c)%n
";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_broker_listens_on_loopback_only() {
        let settings = settings(Path::new("/data"), 1, 2);
        let listeners = settings.lines().find(|line| line.starts_with("listeners=")).unwrap();
        assert_eq!(listeners, "listeners=PLAINTEXT://127.0.0.1:1,CONTROLLER://127.0.0.1:2");
    }
}
