//! A process with mounts of its own.
//!
//! It runs in a private mount namespace, and all its files are in a tmpfs that only this namespace sees. So
//! whatever ends the process, a kill too, takes the mounts, the loop devices and the files with it: the kernel
//! does the cleaning up, and nobody else's can be hit by it.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::OnceLock;

use anyhow::{Context, Result, ensure};
use einmal_services::skip;
use rustix::process::{Signal, set_parent_process_death_signal};

/// Set in a process that runs in a cell.
const INSIDE: &str = "EINMAL_CELL";

/// What skipped tests are said to be without, and what `EINMAL_ALLOW_SKIP` exempts.
pub const NEEDED: &str = "loop-devices";

/// The files of this process.
#[derive(Debug)]
pub struct Cell {
    directory: tempfile::TempDir,
}

impl Cell {
    /// To be called by a process that was started with [`command`].
    ///
    /// # Errors
    /// When the tmpfs can't be mounted.
    pub fn begin() -> Result<Self> {
        ensure!(is_inside(), "this process has no mounts of its own");
        die_with_parent()?;
        let directory = tempfile::Builder::new().prefix("einmal-cell-").tempdir()?;
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", "size=2g", "einmal-cell"]).arg(directory.path());
        run(&mut mount)?;
        Ok(Self { directory })
    }

    /// Where they are.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.directory.path()
    }
}

impl Drop for Cell {
    fn drop(&mut self) {
        // What is still in use goes with the process. The directory below is empty and can be removed.
        let _ = run(Command::new("umount").arg("--lazy").arg(self.path()));
    }
}

/// `program` in a mount namespace of its own. It must call [`Cell::begin`].
#[must_use]
pub fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("unshare");
    // It replaces itself by the program, which is thus our own child.
    command.args(["--mount", "--propagation", "private", "--"]).arg(program).env(INSIDE, "1");
    command
}

/// Whether this process was started with [`command`].
#[must_use]
pub fn is_inside() -> bool {
    std::env::var_os(INSIDE).is_some()
}

/// Runs the test that calls it in a process of its own, with mounts of its own. There it gets its cell and does
/// its work; here it gets `None` once that has ended well, or once the test was skipped.
///
/// # Panics
/// When the test fails there.
#[must_use]
#[allow(clippy::expect_used, clippy::panic, reason = "what is wrong in a test is said by failing")]
pub fn enter(test: &str) -> Option<Cell> {
    if is_inside() {
        return Some(Cell::begin().expect("a cell"));
    }
    if let Some(reason) = missing() {
        skip(test, NEEDED, &format!(": {reason}"));
        return None;
    }
    let this = std::env::current_exe().expect("this program");
    let mut command = command(this);
    command.args(["--exact", test, "--nocapture", "--test-threads=1"]).stdin(Stdio::null());
    let Output { status, stdout, stderr } = command.output().expect("the test's own process");
    let (stdout, stderr) = (String::from_utf8_lossy(&stdout), String::from_utf8_lossy(&stderr));
    // A name that is not a test's would be no test at all, and a success.
    let ran = stdout.contains("1 passed");
    assert!(status.success() && ran, "{test} in its cell: {status}\n{stdout}\n{stderr}");
    println!("{stdout}\n{stderr}");
    None
}

/// What this machine lacks for cells and volumes, found out by making one.
#[must_use]
pub fn missing() -> Option<String> {
    const TRY: &str = "set -e; directory=$(mktemp -d); trap 'umount -l $directory; rmdir $directory' EXIT
        mount -t tmpfs -o size=64m einmal-cell $directory; cd $directory; mkdir inside
        truncate -s 16M image; mkfs.ext4 -q -F image
        device=$(losetup --find --show image); mount $device inside; losetup -d $device
        fsfreeze -f inside; fsfreeze -u inside; umount inside; cd /";
    static MISSING: OnceLock<Option<String>> = OnceLock::new();
    let check = || {
        let mut command = command("sh");
        command.args(["-c", TRY]);
        run(&mut command).err().map(|error| format!("{error:#}").replace('\n', "; "))
    };
    MISSING.get_or_init(check).clone()
}

/// Whatever ends the parent ends this process too, also while it is stopped.
///
/// # Errors
/// When the system refuses.
pub fn die_with_parent() -> Result<()> {
    Ok(set_parent_process_death_signal(Some(Signal::KILL))?)
}

/// Runs a program to its end, and returns what it wrote.
///
/// # Errors
/// When it can't be started or fails: with what it wrote to its standard error.
pub fn run(command: &mut Command) -> Result<String> {
    let name = PathBuf::from(command.get_program());
    let output = command.output().with_context(|| format!("{} could not be started", name.display()))?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{} failed: {} {}", name.display(), output.status, error.trim());
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}
