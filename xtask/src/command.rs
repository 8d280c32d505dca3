//! Helpers for running other programs, such as cargo.

use std::env;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Seek};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use rustix::process::{Pid, Signal, kill_process};

use crate::services::interrupt;

/// Returns a command for the cargo that runs this task, so that a `+toolchain` override also applies to it.
pub(crate) fn cargo(root: &Path) -> Command {
    let program = env::var_os("CARGO").unwrap_or_else(|| OsString::from("cargo"));
    outside_xtask(Path::new(&program), root)
}

/// Returns a command without the variables that cargo set for xtask's own package. Build scripts watch those
/// variables, and would run again on every switch between `cargo` and `cargo xtask`.
pub(crate) fn outside_xtask(program: &Path, root: &Path) -> Command {
    let mut command = Command::new(program);
    let is_package_variable =
        |name: &str| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_");
    for (name, _) in env::vars_os().filter(|(name, _)| name.to_str().is_some_and(is_package_variable)) {
        command.env_remove(name);
    }
    command.current_dir(root);
    command
}

/// Returns the arguments that make cargo skip the build scripts of the large C libraries. Lints and docs link nothing.
pub(crate) fn without_c_builds() -> Result<[String; 2]> {
    let host = capture(Command::new("rustc").args(["--print", "host-tuple"]))?;
    Ok(["rdkafka", "mimalloc"]
        .map(|name| format!("--config=target.{}.{name}.rustc-link-lib=[]", host.trim())))
}

/// Returns the command that installs a conda-forge package into `folder`, or `None` if micromamba is missing.
pub(crate) fn conda_forge(package: &str, folder: &Path) -> Option<Command> {
    let mut command = Command::new(einmal_services::which("micromamba")?);
    command.args(["create", "--yes", "--quiet", "--override-channels", "--channel", "conda-forge"]);
    command.arg("--prefix").arg(folder).arg(package);
    Some(command)
}

/// Prints and runs a command with inherited output. Fails if the command fails.
pub(crate) fn run(command: &mut Command) -> Result<()> {
    eprintln!("    {}", show(command));
    run_without_echo(command)
}

fn run_without_echo(command: &mut Command) -> Result<()> {
    let line = show(command);
    let mut child = command.spawn().with_context(|| format!("could not start `{line}`"))?;
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        // A signal that was sent to this task did not reach the child, so pass it on.
        if interrupt::is_raised() {
            kill_process(Pid::from_child(&child), Signal::TERM)?;
            break child.wait()?;
        }
        std::thread::sleep(Duration::from_millis(50));
    };
    if !status.success() {
        bail!("`{line}` failed: {status}");
    }
    Ok(())
}

/// A finished command whose output was captured, so that it could run concurrently with another command.
pub(crate) struct CapturedRun {
    line: String,
    duration: Duration,
    /// The output and the exit result, or the error that prevented capturing.
    result: Result<(File, Result<()>)>,
}

impl CapturedRun {
    #[expect(clippy::disallowed_methods, reason = "reports the real duration to the user")]
    pub(crate) fn run(mut command: Command) -> Self {
        let (line, began) = (show(&command), Instant::now());
        let mut run = || {
            let output = tempfile::tempfile()?;
            let ended = run_without_echo(command.stdout(output.try_clone()?).stderr(output.try_clone()?));
            Ok((output, ended))
        };
        Self { line, result: run(), duration: began.elapsed() }
    }

    /// Prints the captured output, and fails if the command failed.
    pub(crate) fn show(self, name: &str) -> Result<()> {
        eprintln!("==> {name}: {} s, in the background\n    {}", self.duration.as_secs(), self.line);
        let (mut output, ended) = self.result?;
        output.rewind()?;
        io::copy(&mut output, &mut io::stdout())?;
        ended
    }
}

/// Runs a command, and returns its standard output.
pub(crate) fn capture(command: &mut Command) -> Result<String> {
    let line = show(command);
    let output =
        command.stderr(Stdio::inherit()).output().with_context(|| format!("could not start `{line}`"))?;
    if !output.status.success() {
        bail!("`{line}` failed: {}", output.status);
    }
    String::from_utf8(output.stdout).with_context(|| format!("`{line}` did not write UTF-8"))
}

/// Returns whether a command starts and exits successfully. Its output is discarded.
pub(crate) fn succeeds(command: &mut Command) -> bool {
    command.stdin(Stdio::null()).output().is_ok_and(|output| output.status.success())
}

/// Runs a step, and prints its name before and its duration after it.
#[expect(clippy::disallowed_methods, reason = "reports the real duration to the user")]
pub(crate) fn timed<T>(name: &str, step: impl FnOnce() -> T) -> T {
    eprintln!("==> {name}");
    let began = Instant::now();
    let done = step();
    eprintln!("    {name}: {} s", began.elapsed().as_secs());
    done
}

fn show(command: &Command) -> String {
    let program = Path::new(command.get_program());
    let name = program.file_name().unwrap_or(command.get_program());
    std::iter::once(name)
        .chain(command.get_args())
        .map(|word| word.to_string_lossy())
        .collect::<Vec<_>>()
        .join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn captured_run_reports_its_failure_when_shown() {
        assert!(CapturedRun::run(Command::new("true")).show("good").is_ok());
        assert!(CapturedRun::run(Command::new("false")).show("bad").is_err());
    }
}
