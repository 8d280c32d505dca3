//! Starts a single Kafka node that is both broker and controller, from jars that Maven downloads.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};
use einmal_services::images::{KAFKA_SETTINGS, KAFKA_VERSION};
use einmal_services::{SHORT_LIVED_JVM_OPTIONS, Service};

use super::super::state::folder;
use super::{Launcher, SpawnedService, free_port, which};

const MIN_JAVA_VERSION: u32 = 17;
/// The Maven goal that resolves the classpath. Its version is pinned, because a later one may need a newer Maven.
const RESOLVE_GOAL: &str = "org.apache.maven.plugins:maven-dependency-plugin:3.8.1:build-classpath";
/// `einmal-tests-001` in base64. All test clusters can share this ID.
const CLUSTER_ID: &str = "ZWlubWFsLXRlc3RzLTAwMQ";

pub(super) fn missing(root: &Path) -> Vec<&'static str> {
    let mut missing = Vec::new();
    if java().is_none() {
        // Debian 12 has Java 17. Later releases have a newer Java as their default.
        let seventeen = Command::new("apt-cache").args(["show", "openjdk-17-jre-headless"]).output();
        let is_known = seventeen.is_ok_and(|output| output.status.success());
        missing.push(if is_known || is_debian_12() {
            "openjdk-17-jre-headless"
        } else {
            "default-jre-headless"
        });
    }
    if classpath(&cache(root)).is_none() && which("mvn").is_none() {
        missing.push("maven");
    }
    missing
}

/// Returns whether this is Debian 12. `apt-cache` is not enough, as it knows no packages before the first update.
fn is_debian_12() -> bool {
    fs::read_to_string("/etc/os-release").is_ok_and(|text| text.contains("VERSION_ID=\"12\""))
}

/// Returns a `java` program that is recent enough for Kafka.
fn java() -> Option<PathBuf> {
    let home = std::env::var_os("JAVA_HOME").map(|home| PathBuf::from(home).join("bin/java"));
    home.into_iter().chain(which("java")).find(|java| {
        let output = Command::new(java).arg("-version").output();
        output.is_ok_and(|output| {
            major_version(&String::from_utf8_lossy(&output.stderr)) >= Some(MIN_JAVA_VERSION)
        })
    })
}

/// Parses `openjdk version "17.0.15" …`. The old `1.8` is read as 1, which is too old either way.
fn major_version(text: &str) -> Option<u32> {
    let version = text.split('"').nth(1)?;
    version.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}

/// Returns the directory of the cached classpath. It outlives the service, so only the first start runs Maven.
pub(super) fn cache(root: &Path) -> PathBuf {
    folder(root).join(format!("kafka-{KAFKA_VERSION}"))
}

/// Returns the cached classpath, if Maven has resolved it and all its jars still exist.
pub(super) fn classpath(cache: &Path) -> Option<String> {
    let text = fs::read_to_string(cache.join("classpath")).ok()?;
    let text = text.trim();
    let is_complete = !text.is_empty() && std::env::split_paths(text).all(|jar| jar.is_file());
    is_complete.then(|| text.to_owned())
}

pub(super) fn resolve(launcher: &Launcher<'_>) -> Result<String> {
    let cache = cache(launcher.root);
    if let Some(found) = classpath(&cache) {
        return Ok(found);
    }
    let maven = which("mvn").context("cannot download Kafka, because Maven (`mvn`) is not installed")?;
    fs::create_dir_all(&cache).with_context(|| cache.display().to_string())?;
    let pom = cache.join("pom.xml");
    fs::write(&pom, include_str!("kafka-pom.xml").replace("@KAFKA_VERSION@", KAFKA_VERSION))?;
    eprintln!("fetching Kafka {KAFKA_VERSION} with Maven, unless it is cached");
    // Write to a temporary file and rename it, so that a partial classpath is never read.
    let next = cache.join("classpath.next");
    let mut command = Command::new(maven);
    if !launcher.may_download {
        // Maven's local repository may already have all the jars.
        command.arg("--offline");
    }
    launcher.run(
        command
            .args(["--batch-mode", "--quiet", "--file"])
            .arg(&pom)
            .arg(RESOLVE_GOAL)
            .arg("-DincludeScope=runtime")
            .arg(format!("-Dmdep.outputFile={}", next.display())),
    )?;
    fs::rename(&next, cache.join("classpath"))?;
    match classpath(&cache) {
        Some(found) => Ok(found),
        None => bail!("the classpath from Maven lists jars that do not exist"),
    }
}

pub(super) fn start(launcher: &Launcher<'_>) -> Result<SpawnedService> {
    let java = java().with_context(|| format!("Java {MIN_JAVA_VERSION} or newer is not installed"))?;
    let classpath = resolve(launcher)?;
    let (port, controller) = (free_port()?, free_port()?);
    let properties = launcher.dir.join("server.properties");
    fs::write(&properties, settings(&launcher.dir.join("data"), port, controller))?;
    let logging = launcher.dir.join("log4j2.properties");
    fs::write(&logging, LOGGING)?;

    let java = |class: &str| {
        let mut command = Command::new(&java);
        command
            // Size the JVM for a small broker on a machine with two cores.
            .args(["-Xms64m", "-Xmx512m", "-XX:+UseSerialGC", "-Djava.awt.headless=true"])
            // Performance data would leave a file in the shared temporary directory.
            .arg("-XX:-UsePerfData")
            .args(if launcher.is_for_tests { &SHORT_LIVED_JVM_OPTIONS[..] } else { &[] })
            .arg(format!("-Dlog4j2.configurationFile={}", logging.display()))
            .args(["-cp", &classpath, class]);
        command
    };
    launcher.run(
        java("kafka.tools.StorageTool")
            .arg("format")
            .args(["--cluster-id", CLUSTER_ID, "--config"])
            .arg(&properties),
    )?;
    let child = launcher.spawn(java("kafka.Kafka").arg(&properties))?;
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
    fn java_major_version_is_parsed() {
        assert_eq!(major_version("openjdk version \"17.0.15\" 2025-04-15\n"), Some(17));
        assert_eq!(major_version("openjdk version \"21\" 2023-09-19"), Some(21));
        assert_eq!(major_version("java version \"1.8.0_402\""), Some(1));
        assert_eq!(major_version("no such thing"), None);
    }

    #[test]
    fn classpath_with_a_missing_jar_is_rejected() {
        let folder = tempfile::tempdir().unwrap();
        assert_eq!(classpath(folder.path()), None);
        let jar = folder.path().join("a.jar");
        fs::write(folder.path().join("classpath"), format!("{}\n", jar.display())).unwrap();
        assert_eq!(classpath(folder.path()), None);
        fs::write(&jar, "").unwrap();
        assert_eq!(classpath(folder.path()).as_deref(), jar.to_str());
    }

    #[test]
    fn the_broker_listens_on_loopback_only() {
        let settings = settings(Path::new("/data"), 1, 2);
        let listeners = settings.lines().find(|line| line.starts_with("listeners=")).unwrap();
        assert_eq!(listeners, "listeners=PLAINTEXT://127.0.0.1:1,CONTROLLER://127.0.0.1:2");
    }
}
