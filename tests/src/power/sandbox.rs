//! A sandbox for tests that mount file systems.
//!
//! The process runs in a private mount namespace, and stores all its files in a tmpfs that only this namespace sees.
//! However the process exits, even by SIGKILL, the kernel releases its mounts, loop devices and files. So no cleanup
//! code is needed that could affect other processes.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::OnceLock;

use anyhow::{Context, Result, ensure};
use einmal_services::skip;
use rustix::process::{Signal, set_parent_process_death_signal};

/// The environment variable that is set inside the sandbox.
const INSIDE_VARIABLE: &str = "EINMAL_CELL";

/// The name of the missing capability in the list of skipped tests, and in `EINMAL_ALLOW_SKIP`.
pub const NEEDED: &str = "loop-devices";

/// The sandbox's private tmpfs.
#[derive(Debug)]
pub struct Sandbox {
    directory: tempfile::TempDir,
}

impl Sandbox {
    /// Mounts the tmpfs. The process must have been started with [`command`].
    ///
    /// # Errors
    /// If the tmpfs can't be mounted.
    pub fn begin() -> Result<Self> {
        ensure!(is_inside(), "this process is not in a private mount namespace");
        die_with_parent()?;
        let directory = tempfile::Builder::new().prefix("einmal-cell-").tempdir()?;
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", "size=2g", "einmal-cell"]).arg(directory.path());
        run(&mut mount)?;
        Ok(Self { directory })
    }

    /// Returns the mount point of the tmpfs.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.directory.path()
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        // Mounts that are still in use are released when the process exits. The mount point is empty and can be
        // removed.
        let _ = run(Command::new("umount").arg("--lazy").arg(self.path()));
    }
}

/// Returns a command that runs `program` in a private mount namespace. The program must call [`Sandbox::begin`].
#[must_use]
pub fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("unshare");
    // `unshare` executes the program without forking, so the program is a direct child of this process.
    command.args(["--mount", "--propagation", "private", "--"]).arg(program).env(INSIDE_VARIABLE, "1");
    command
}

/// Returns whether this process was started with [`command`].
#[must_use]
pub fn is_inside() -> bool {
    std::env::var_os(INSIDE_VARIABLE).is_some()
}

/// Runs the test named `test` again, in a sandboxed child process.
///
/// In the child, this returns the sandbox, and the test does its work. In the parent, it returns `None` after the
/// child has passed or the test was skipped.
///
/// # Panics
/// If the test fails in the child process.
#[must_use]
#[allow(clippy::expect_used, clippy::panic, reason = "test helpers report errors by panicking")]
pub fn enter(test: &str) -> Option<Sandbox> {
    if is_inside() {
        return Some(Sandbox::begin().expect("could not create the sandbox"));
    }
    if let Some(reason) = missing() {
        skip(test, NEEDED, &format!(": {reason}"));
        return None;
    }
    let this = std::env::current_exe().expect("could not find the test binary");
    let mut command = command(this);
    command.args(["--exact", test, "--nocapture", "--test-threads=1"]).stdin(Stdio::null());
    let Output { status, stdout, stderr } = command.output().expect("could not start the sandboxed test");
    let (stdout, stderr) = (String::from_utf8_lossy(&stdout), String::from_utf8_lossy(&stderr));
    // With a wrong test name, the child would run no test and still succeed.
    let ran = stdout.contains("1 passed");
    assert!(status.success() && ran, "{test} failed in its sandbox: {status}\n{stdout}\n{stderr}");
    println!("{stdout}\n{stderr}");
    None
}

/// Tries to create a sandbox with a volume, and returns the error if this machine can't.
#[must_use]
pub fn missing() -> Option<String> {
    const PROBE_SCRIPT: &str =
        "set -e; directory=$(mktemp -d); trap 'umount -l $directory; rmdir $directory' EXIT
        mount -t tmpfs -o size=64m einmal-cell $directory; cd $directory; mkdir inside
        truncate -s 16M image; mkfs.ext4 -q -F image
        device=$(losetup --find --show image); mount $device inside; losetup -d $device
        fsfreeze -f inside; fsfreeze -u inside; umount inside; cd /";
    static MISSING: OnceLock<Option<String>> = OnceLock::new();
    let check = || {
        let mut command = command("sh");
        command.args(["-c", PROBE_SCRIPT]);
        run(&mut command).err().map(|error| format!("{error:#}").replace('\n', "; "))
    };
    MISSING.get_or_init(check).clone()
}

/// Makes the kernel kill this process when its parent exits, even while this process is stopped.
///
/// # Errors
/// If the system call fails.
pub fn die_with_parent() -> Result<()> {
    Ok(set_parent_process_death_signal(Some(Signal::KILL))?)
}

/// Runs a command to completion, and returns its standard output.
///
/// # Errors
/// If the command can't be started or fails. The error contains its standard error.
pub fn run(command: &mut Command) -> Result<String> {
    let name = PathBuf::from(command.get_program());
    let output = command.output().with_context(|| format!("{} could not be started", name.display()))?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{} failed: {} {}", name.display(), output.status, error.trim());
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}
