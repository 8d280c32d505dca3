//! `cargo xtask setup`: installs everything that the tests need, after a single confirmation.

mod needs;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, anyhow, bail};
use einmal_services::{SkipAllowlist, which};

use crate::command::{conda_forge, run as run_command, succeeds};
use crate::consent;
use crate::services::{fetch_jars, install_packages, interrupt, is_root};
use needs::{Need, Source};

const NO_INSTALL_HINT: &str =
    "`cargo xtask test --no-install` runs the tests that this machine can run as it is";

/// Installs the missing programs. If `postgres_18` is given, PostgreSQL 18 is also installed into that directory.
/// `is_long` adds the programs of the long suite.
pub(crate) fn run(root: &Path, postgres_18: Option<&Path>, is_long: bool) -> Result<()> {
    let allowlist = SkipAllowlist::from_env();
    let (available, unavailable): (Vec<_>, Vec<_>) =
        needs::missing(root, postgres_18, is_long).into_iter().partition(|need| need.source.is_available());
    require(&unavailable, &allowlist)
        .context("the tests need programs that can't be installed on this machine")?;
    for need in &unavailable {
        eprintln!("warning: continuing without {} ({})", need.name, need.source);
    }
    if available.is_empty() {
        return Ok(());
    }
    consent::ask(&describe(&available)).map_err(|error| anyhow!("{error:#}. {NO_INSTALL_HINT}."))?;
    interrupt::catch()?;
    install(root, &available)?;
    require(&needs::missing(root, postgres_18, is_long), &allowlist)
        .context("the installation left programs missing")
}

fn require(missing: &[Need], allowlist: &SkipAllowlist) -> Result<()> {
    let is_required =
        |need: &&Need| !need.is_optional && !allowlist.names().iter().any(|name| name == need.name);
    let required: Vec<_> = missing.iter().filter(is_required).cloned().collect();
    if !required.is_empty() {
        bail!("\n    {}\nInstall them by hand, or {NO_INSTALL_HINT}.", describe(&required).join("\n    "));
    }
    Ok(())
}

fn debian_packages(needs: &[Need]) -> Vec<&'static str> {
    let package = |need: &Need| if let Source::Debian(package) = need.source { Some(package) } else { None };
    needs.iter().filter_map(package).collect::<BTreeSet<_>>().into_iter().collect()
}

/// Describes the installation, with one line for all Debian packages and one line for each download.
fn describe(needs: &[Need]) -> Vec<String> {
    let packages = debian_packages(needs);
    let debian = (!packages.is_empty()).then(|| format!("with apt-get, as root: {}", packages.join(" ")));
    let downloads = needs.iter().filter(|need| !matches!(need.source, Source::Debian(_)));
    debian.into_iter().chain(downloads.map(|need| need.source.to_string())).collect()
}

fn install(root: &Path, needs: &[Need]) -> Result<()> {
    // Install the Debian packages first, because Maven is one of them.
    let packages = debian_packages(needs);
    if !packages.is_empty() {
        install_packages(root, &packages)?;
    }
    for need in needs {
        interrupt::check()?;
        let installed = match &need.source {
            Source::Debian(_) => Ok(()),
            Source::Maven(jars) => fetch_jars(root, jars),
            Source::CondaForge(package, folder) => install_from_conda_forge(package, folder),
        };
        // The caller checks afterwards whether the tests can run without this program.
        if let Err(error) = installed {
            eprintln!("warning: {} was not installed: {error:#}", need.name);
        }
    }
    interrupt::check()
}

fn install_from_conda_forge(package: &str, folder: &Path) -> Result<()> {
    let is_new = !folder.exists();
    let installed = run_command(&mut conda_forge(package, folder).context("micromamba is missing")?);
    if installed.is_err() && is_new {
        // The next run would mistake a partial installation for a complete one.
        let _ = fs::remove_dir_all(folder);
    }
    installed
}

/// Returns the requirements that tests may lack: those in `EINMAL_ALLOW_SKIP`, and those that cannot be installed on
/// this machine.
pub(crate) fn exemptions() -> SkipAllowlist {
    let mut names = SkipAllowlist::from_env().names().to_vec();
    names.extend((!has_loop_devices()).then(|| "loop-devices".to_owned()));
    names.extend((!installs_translations()).then(|| "german-messages".to_owned()));
    SkipAllowlist::parse(&names.join(","))
}

/// Returns whether loop devices are usable. They need root, and a container can lack them or the permission to mount.
fn has_loop_devices() -> bool {
    is_root()
        && Path::new("/dev/loop-control").exists()
        && succeeds(Command::new("unshare").args(["--mount", "true"]))
        && which("losetup").is_some_and(|losetup| succeeds(Command::new(losetup).arg("--find")))
}

/// Returns whether dpkg installs translations. Container images often exclude them, including PostgreSQL's.
fn installs_translations() -> bool {
    let files = fs::read_dir("/etc/dpkg/dpkg.cfg.d").into_iter().flatten().flatten();
    let excludes = |line: &str| line.starts_with("path-exclude") && line.contains("/usr/share/locale");
    !files.filter_map(|file| fs::read_to_string(file.path()).ok()).any(|text| text.lines().any(excludes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_program_stops_the_run_unless_it_is_exempt_or_optional() {
        let need = |name, is_optional| Need { name, source: Source::Debian(name), is_optional };
        let missing = [need("faketime", false), need("pgbouncer", false), need("faster", true)];
        let error = require(&missing, &SkipAllowlist::parse("pgbouncer")).unwrap_err().to_string();
        assert!(error.contains("as root: faketime\n") && error.contains("--no-install"), "{error}");
        require(&missing, &SkipAllowlist::parse("pgbouncer,faketime")).unwrap();
    }
}
