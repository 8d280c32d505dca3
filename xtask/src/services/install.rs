//! Installs missing Debian packages, as root or with sudo.
//!
//! A server package normally starts its daemon when it is installed, but the test services run on their own ports and
//! directories. A temporary `policy-rc.d`, which is Debian's mechanism for this, prevents the start. The previous
//! policy is restored afterwards.

use std::fs::{self, File};
use std::io::{IsTerminal, stdin};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail};
use einmal_services::which;

use super::process::{self, Process};
use super::programs::tail;
use super::state::{ServiceRegistry, folder};

const POLICY: &str = "/usr/sbin/policy-rc.d";
/// The path to which an existing policy is moved during the installation.
const POLICY_BACKUP: &str = "/usr/sbin/policy-rc.d.before-einmal";
const BLOCKING_POLICY: &str =
    "#!/bin/sh\n# Of `cargo xtask services`, for the time of an install.\nexit 101\n";

/// Installs packages with apt.
pub(super) fn install(root: &Path, state: &mut ServiceRegistry, packages: &[&str]) -> Result<()> {
    if which("apt-get").is_none() {
        bail!("cannot install {} without apt-get", packages.join(", "));
    }
    if !is_root() && !sudo_works() {
        bail!(
            "cannot install {}: this user is not root, and sudo is missing or was refused",
            packages.join(", ")
        );
    }
    eprintln!("installing {}", packages.join(", "));
    let log = folder(root).join("logs").join("install.log");
    let policy = PolicyGuard::block(root)?;
    let mut arguments = vec!["install", "-y", "--no-install-recommends"];
    arguments.extend(packages);
    // The package lists may be missing or outdated. Updating them takes time, so do it only after a failure.
    let installed = apt(state, &log, &arguments, true).or_else(|_| {
        apt(state, &log, &["update"], false)?;
        apt(state, &log, &arguments, false)
    });
    let restored = policy.restore();
    installed.with_context(|| format!("apt-get did not install {}{}", packages.join(", "), tail(&log)))?;
    restored
}

fn apt(state: &mut ServiceRegistry, log: &Path, arguments: &[&str], fresh_log: bool) -> Result<()> {
    let out = File::options()
        .create(true)
        .write(true)
        .truncate(fresh_log)
        .append(!fresh_log)
        .open(log)
        .with_context(|| log.display().to_string())?;
    let mut child = as_root("env")
        .args([
            "DEBIAN_FRONTEND=noninteractive",
            "LC_ALL=C",
            "apt-get",
            "-q",
            "-o",
            "DPkg::Lock::Timeout=300",
        ])
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(out.try_clone()?)
        .stderr(out)
        // A separate process group keeps Ctrl-C from interrupting dpkg.
        .process_group(0)
        .spawn()
        .context("could not start apt-get")?;
    state.installer = Process::from_pid("apt-get", child.id());
    state.save()?;
    let status = child.wait()?;
    state.installer = None;
    state.save()?;
    if !status.success() {
        bail!("apt-get {}: {status}", arguments.first().unwrap_or(&""));
    }
    Ok(())
}

/// Cleans up after a task that was killed during an installation: waits for its apt-get, and restores the policy.
pub(super) fn recover(state: &mut ServiceRegistry) -> Result<()> {
    if let Some(installer) = &state.installer {
        if installer.is_alive() {
            eprintln!("waiting for the apt-get of an earlier task");
            process::wait(installer);
            super::interrupt::check()?;
        }
        state.installer = None;
        state.save()?;
    }
    restore_policy()
}

/// Prevents daemons from starting, until the guard restores the previous `policy-rc.d` or is dropped.
struct PolicyGuard {
    is_restored: bool,
}

impl PolicyGuard {
    fn block(root: &Path) -> Result<Self> {
        restore_policy()?;
        let staged = folder(root).join("policy-rc.d");
        fs::write(&staged, BLOCKING_POLICY).with_context(|| staged.display().to_string())?;
        if Path::new(POLICY).exists() {
            run(as_root("mv").args(["-f", POLICY, POLICY_BACKUP]))?;
        }
        run(as_root("install").args(["-m", "755"]).arg(&staged).arg(POLICY))?;
        fs::remove_file(&staged).with_context(|| staged.display().to_string())?;
        Ok(Self { is_restored: false })
    }

    fn restore(mut self) -> Result<()> {
        self.is_restored = true;
        restore_policy()
    }
}

impl Drop for PolicyGuard {
    fn drop(&mut self) {
        if !self.is_restored {
            let _ = restore_policy();
        }
    }
}

fn restore_policy() -> Result<()> {
    if Path::new(POLICY_BACKUP).exists() {
        run(as_root("mv").args(["-f", POLICY_BACKUP, POLICY]))
    } else if fs::read_to_string(POLICY).is_ok_and(|policy| policy == BLOCKING_POLICY) {
        run(as_root("rm").args(["-f", POLICY]))
    } else {
        Ok(())
    }
}

fn run(command: &mut Command) -> Result<()> {
    let status = command.stdin(Stdio::null()).status().with_context(|| format!("{command:?}"))?;
    if !status.success() {
        bail!("{command:?}: {status}");
    }
    Ok(())
}

fn as_root(program: &str) -> Command {
    if is_root() {
        return Command::new(program);
    }
    let mut command = Command::new("sudo");
    command.args(["-n", program]);
    command
}

pub(crate) fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

fn sudo_works() -> bool {
    let quiet = |command: &mut Command| {
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status()
    };
    // Later calls cannot prompt, so let sudo ask for the password now and cache it.
    let with_password = || {
        stdin().is_terminal() && Command::new("sudo").arg("-v").status().is_ok_and(|status| status.success())
    };
    which("sudo").is_some()
        && (quiet(Command::new("sudo").args(["-n", "true"])).is_ok_and(|status| status.success())
            || with_password())
}
