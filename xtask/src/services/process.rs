//! Identifies the processes that a task started, so that a later task can stop exactly those processes.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};

/// The marker: an environment variable that every started service and its children inherit. Its value is the
/// service's directory. It identifies processes that a killed task had no time to record.
pub(super) const MARKER_VARIABLE: &str = "EINMAL_SERVICES_RUN";

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How often to poll for a graceful shutdown. Remaining processes are then killed, since their data is discarded
/// anyway.
const MAX_POLLS: usize = 200;

/// A process. Its start time distinguishes it from a later process with the same PID.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Process {
    pub(super) name: String,
    pub(super) pid: i32,
    start: String,
}

impl Process {
    /// Returns `None` if the process has exited.
    pub(super) fn from_pid(name: &str, pid: u32) -> Option<Self> {
        let pid = i32::try_from(pid).ok()?;
        Some(Self { name: name.to_owned(), pid, start: start_time(pid)? })
    }

    /// Returns the process of this task.
    pub(super) fn current() -> Option<Self> {
        Self::from_pid("xtask", std::process::id())
    }

    pub(super) fn is_alive(&self) -> bool {
        start_time(self.pid).is_some_and(|start| start == self.start)
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        // In theory the PID could be reused between the check and the signal. Signalling by PID cannot rule that out.
        if !self.is_alive() {
            return Ok(());
        }
        let pid = Pid::from_raw(self.pid).context("the PID is invalid")?;
        match kill_process(pid, signal) {
            Ok(()) | Err(Errno::SRCH) => Ok(()),
            Err(error) => Err(error).with_context(|| format!("cannot stop {} (pid {})", self.name, self.pid)),
        }
    }
}

/// Stops the processes gracefully or else by force, then kills all other processes that have the marker.
pub(super) fn stop(processes: &[Process], marker: &Path) -> Result<()> {
    for process in processes {
        // On SIGTERM, PostgreSQL would wait until every client has disconnected.
        let signal = if process.name == "postgres" { Signal::INT } else { Signal::TERM };
        process.signal(signal)?;
    }
    if !wait_for_exit(processes) {
        for process in processes {
            process.signal(Signal::KILL)?;
        }
    }
    let leftovers = marked(marker);
    for process in &leftovers {
        process.signal(Signal::KILL)?;
    }
    let all: Vec<_> = processes.iter().cloned().chain(leftovers).collect();
    if !wait_for_exit(&all) {
        let names: Vec<_> = all
            .iter()
            .filter(|process| process.is_alive())
            .map(|process| format!("{} (pid {})", process.name, process.pid))
            .collect();
        bail!("still running: {}", names.join(", "));
    }
    Ok(())
}

fn wait_for_exit(processes: &[Process]) -> bool {
    for _ in 0..MAX_POLLS {
        if !processes.iter().any(Process::is_alive) {
            return true;
        }
        sleep(POLL_INTERVAL);
    }
    false
}

/// Waits until a process of an earlier task has exited.
pub(super) fn wait(process: &Process) {
    while process.is_alive() && !super::interrupt::is_raised() {
        sleep(POLL_INTERVAL);
    }
}

/// Returns the processes whose environment has this marker. This works only on Linux; other systems rely on the state
/// file.
fn marked(marker: &Path) -> Vec<Process> {
    let mut expected = format!("{MARKER_VARIABLE}=").into_bytes();
    expected.extend(marker.as_os_str().as_encoded_bytes());
    let Ok(entries) = fs::read_dir("/proc") else {
        return Vec::new();
    };
    let pids = entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<u32>().ok());
    pids.filter(|pid| *pid != std::process::id())
        .filter(|pid| {
            // The environment of another user's process cannot be read, and such a process is not ours.
            fs::read(format!("/proc/{pid}/environ"))
                .is_ok_and(|environment| environment.split(|byte| *byte == 0).any(|line| line == expected))
        })
        .filter_map(|pid| {
            let name = fs::read_to_string(format!("/proc/{pid}/comm")).ok()?;
            Process::from_pid(name.trim(), pid)
        })
        .collect()
}

/// Returns a process's start time in a form that is unique for its PID, or `None` if the process has exited.
fn start_time(pid: i32) -> Option<String> {
    if !Path::new("/proc/self/stat").exists() {
        return start_time_from_ps(pid);
    }
    let ticks = parse_start_time(&fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)?;
    // Ticks are counted from boot, so they are unique only together with the boot ID.
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    Some(format!("{}/{ticks}", boot.trim()))
}

/// Returns field 22 of `/proc/PID/stat`. Field 2, the name, may contain spaces and parentheses.
fn parse_start_time(stat: &str) -> Option<String> {
    let (_, rest) = stat.rsplit_once(')')?;
    let mut fields = rest.split_whitespace();
    let state = fields.next()?;
    // A zombie has exited, although its parent has not reaped it yet.
    if matches!(state, "Z" | "X") {
        return None;
    }
    fields.nth(18).map(str::to_owned)
}

fn start_time_from_ps(pid: i32) -> Option<String> {
    let output = Command::new("ps")
        .env("LC_ALL", "C")
        .args(["-o", "lstart=", "-p", &pid.to_string()])
        .output()
        .ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    (output.status.success() && !text.trim().is_empty()).then(|| text.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::CommandExt;
    use std::process::Stdio;

    use super::*;

    fn sleeper(marker: &Path) -> std::process::Child {
        let mut command = Command::new("sleep");
        let child = command
            .arg("1000")
            .env(MARKER_VARIABLE, marker)
            .stdin(Stdio::null())
            .process_group(0)
            .spawn()
            .unwrap();
        // Until the child has called `exec`, it has this process's environment, without the marker.
        let environment = format!("/proc/{}/environ", child.id());
        let marked = |all: Vec<u8>| String::from_utf8_lossy(&all).contains(MARKER_VARIABLE);
        while cfg!(target_os = "linux") && !std::fs::read(&environment).is_ok_and(marked) {
            std::thread::yield_now();
        }
        child
    }

    #[test]
    fn start_time_is_parsed_after_a_name_with_parentheses() {
        let stat = "7 (a) b (c)) S 1 7 7 0 -1 4194560 1 2 3 4 5 6 7 8 20 0 1 0 4242 9 9";
        assert_eq!(parse_start_time(stat).as_deref(), Some("4242"));
        assert_eq!(parse_start_time(&stat.replace(" S ", " Z ")), None);
        assert_eq!(parse_start_time("7 (a"), None);
    }

    #[test]
    fn process_that_reuses_a_pid_is_not_stopped() {
        let current = Process::current().unwrap();
        assert!(current.is_alive());
        let earlier = Process { start: "an earlier boot/1".to_owned(), ..current };
        assert!(!earlier.is_alive());
        // If the PID alone were compared, this call would kill the test.
        stop(&[earlier], Path::new("/nowhere")).unwrap();
    }

    #[test]
    fn stop_ends_recorded_processes() {
        let marker = Path::new("/nowhere/written-down");
        let mut child = sleeper(marker);
        let process = Process::from_pid("sleep", child.id()).unwrap();
        stop(std::slice::from_ref(&process), marker).unwrap();
        assert!(!process.is_alive());
        child.wait().unwrap();
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn stop_ends_only_processes_with_the_exact_marker() {
        let (mine, other) = (Path::new("/nowhere/mine"), Path::new("/nowhere/mine-too"));
        let (mut one, mut two) = (sleeper(mine), sleeper(other));
        let survivor = Process::from_pid("sleep", two.id()).unwrap();
        stop(&[], mine).unwrap();
        assert!(Process::from_pid("sleep", one.id()).is_none());
        assert!(survivor.is_alive());
        stop(&[], other).unwrap();
        assert!(!survivor.is_alive());
        one.wait().unwrap();
        two.wait().unwrap();
    }
}
