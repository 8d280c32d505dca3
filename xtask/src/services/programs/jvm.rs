//! Finds Java, and downloads the jars of a server with Maven.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;

use anyhow::{Context, Result, bail};
use einmal_services::{SHORT_LIVED_JVM_OPTIONS, Service};

use super::super::state::folder;
use super::{Launcher, which};

const MIN_JAVA_VERSION: u32 = 17;
/// The Maven goal that resolves the classpath. Its version is pinned, because a later one may need a newer Maven.
const RESOLVE_GOAL: &str = "org.apache.maven.plugins:maven-dependency-plugin:3.8.1:build-classpath";

/// A server that runs on the JVM.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Jars {
    pub(crate) service: Service,
    pub(crate) name: &'static str,
    pub(crate) version: &'static str,
    /// A POM that depends on the server, with `@VERSION@` for its version.
    pub(super) pom: &'static str,
}

impl Jars {
    /// Returns the Debian packages that the server needs and that are not installed.
    pub(super) fn missing(&self, root: &Path) -> Vec<&'static str> {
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
        if !self.are_downloaded(root) && which("mvn").is_none() {
            missing.push("maven");
        }
        missing
    }

    pub(crate) fn are_downloaded(&self, root: &Path) -> bool {
        classpath(&self.cache(root)).is_some()
    }

    /// Returns the directory of the cached classpath. It outlives the service, so only the first start runs Maven.
    fn cache(&self, root: &Path) -> PathBuf {
        folder(root).join(format!("{}-{}", self.service, self.version))
    }

    pub(super) fn resolve(&self, launcher: &Launcher<'_>) -> Result<String> {
        let cache = self.cache(launcher.root);
        if let Some(found) = classpath(&cache) {
            return Ok(found);
        }
        // Services start concurrently, but two Maven processes must not write to one local repository.
        static MAVEN: Mutex<()> = Mutex::new(());
        let _exclusive = MAVEN.lock();
        let maven =
            which("mvn").context("cannot download the server, because Maven (`mvn`) is not installed")?;
        fs::create_dir_all(&cache).with_context(|| cache.display().to_string())?;
        let pom = cache.join("pom.xml");
        fs::write(&pom, self.pom.replace("@VERSION@", self.version))?;
        eprintln!("fetching {} {} with Maven, unless it is cached", self.name, self.version);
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

    /// Returns a `java` command with the server's classpath.
    pub(super) fn java(&self, launcher: &Launcher<'_>) -> Result<Command> {
        let java = java().with_context(|| format!("Java {MIN_JAVA_VERSION} or newer is not installed"))?;
        let mut command = Command::new(java);
        command
            // Size the JVM for a small broker on a machine with two cores.
            .args(["-Xms64m", "-Xmx512m", "-XX:+UseSerialGC", "-Djava.awt.headless=true"])
            // Performance data would leave a file in the shared temporary directory.
            .arg("-XX:-UsePerfData")
            .args(if launcher.is_for_tests { &SHORT_LIVED_JVM_OPTIONS[..] } else { &[] })
            .args(["-cp", &self.resolve(launcher)?]);
        Ok(command)
    }
}

/// Returns whether this is Debian 12. `apt-cache` is not enough, as it knows no packages before the first update.
fn is_debian_12() -> bool {
    fs::read_to_string("/etc/os-release").is_ok_and(|text| text.contains("VERSION_ID=\"12\""))
}

/// Returns a `java` program that is recent enough.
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

/// Returns the cached classpath, if Maven has resolved it and all its jars still exist.
fn classpath(cache: &Path) -> Option<String> {
    let text = fs::read_to_string(cache.join("classpath")).ok()?;
    let text = text.trim();
    let is_complete = !text.is_empty() && std::env::split_paths(text).all(|jar| jar.is_file());
    is_complete.then(|| text.to_owned())
}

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
}
