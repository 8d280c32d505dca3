//! Runs a Mosquitto broker and its command-line clients from locally installed binaries. The broker listens only on
//! loopback, and writes only to its own temporary directory.

use std::fs;
use std::io::{Error, Result, Seek, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::{NamedTempFile, TempDir};

use crate::process::Process;
use crate::{free_port, server_folder, skip, which};

/// Returns the path of the broker's binary, if the broker and its clients are installed.
#[must_use]
pub fn program() -> Option<PathBuf> {
    which("mosquitto_pub").and_then(|_| which("mosquitto"))
}

/// Returns the path of the broker's binary. If it is not installed, records the current test as skipped.
#[must_use]
pub fn program_or_skip() -> Option<PathBuf> {
    let program = program();
    if program.is_none() {
        skip(std::thread::current().name().unwrap_or("mqtt"), "mosquitto", ": run `cargo xtask setup`");
    }
    program
}

/// A broker process. Dropping it kills the process and removes its data.
#[derive(Debug)]
pub struct Server {
    /// The loopback port.
    pub port: u16,
    program: PathBuf,
    process: Option<Process>,
    folder: TempDir,
}

impl Server {
    /// Starts a broker with Mosquitto's defaults that allows anonymous clients. `settings` is added to its
    /// configuration file.
    ///
    /// # Errors
    /// If the broker exits or does not start. The error contains its log.
    pub fn start(program: &Path, settings: &str) -> Result<Self> {
        let mut server =
            Self { port: free_port()?, program: program.to_owned(), process: None, folder: server_folder()? };
        server.configure(settings)?;
        server.restart()?;
        Ok(server)
    }

    /// Replaces the settings for the next [restart](Self::restart).
    ///
    /// # Errors
    /// If the configuration file can't be written.
    pub fn configure(&self, settings: &str) -> Result<()> {
        let (port, folder) = (self.port, self.folder.path().display());
        // Started as root, Mosquitto would switch to a user who can't read the test's files. Otherwise it ignores `user`.
        let text = format!(
            "user root\npersistence_location {folder}/\nlistener {port} 127.0.0.1\nallow_anonymous true\n{settings}\n"
        );
        fs::write(self.folder.path().join("mosquitto.conf"), text)
    }

    /// Returns the connection URL.
    #[must_use]
    pub fn address(&self) -> String {
        format!("mqtt://127.0.0.1:{}", self.port)
    }

    /// Returns the log since the last start. With the setting `log_type all`, it lists every packet.
    #[must_use]
    pub fn log(&self) -> String {
        fs::read_to_string(self.folder.path().join("mosquitto.log")).unwrap_or_default()
    }

    /// Starts the broker again with the same port and directory. A running broker is killed first.
    ///
    /// # Errors
    /// If the broker exits or does not start. The error contains its log.
    pub fn restart(&mut self) -> Result<()> {
        self.kill();
        let mut command = Command::new(&self.program);
        command.arg("-c").arg(self.folder.path().join("mosquitto.conf"));
        let log = self.folder.path().join("mosquitto.log");
        self.process = Some(Process::start(&mut command, &log, " running\n")?);
        Ok(())
    }

    /// Kills the broker with SIGKILL.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Shuts the broker down gracefully. With `persistence true`, it saves its sessions.
    ///
    /// # Errors
    /// If the signal can't be sent.
    pub fn stop(&mut self) -> Result<()> {
        if let Some(mut process) = self.process.take() {
            kill_process(Pid::from_child(&process.0), Signal::TERM)?;
            process.0.wait()?;
        }
        Ok(())
    }

    /// Publishes each payload with QoS 1, and blocks until the broker has acknowledged them all. A payload must be a
    /// single line. `options` go to `mosquitto_pub`, and override the defaults.
    ///
    /// # Errors
    /// If `mosquitto_pub` fails.
    pub fn publish(
        &self,
        topic: &str,
        payloads: impl IntoIterator<Item = impl AsRef<str>>,
        options: &[&str],
    ) -> Result<()> {
        let payloads: Vec<_> = payloads.into_iter().collect();
        // `mosquitto_pub` exits when it sees its last packet ID, so it must not use any ID twice.
        for chunk in payloads.chunks(50_000) {
            let lines: Vec<&str> = chunk.iter().map(AsRef::as_ref).collect();
            // Reading lines costs `mosquitto_pub` 200 ms of sleep.
            let (mode, end) = match lines[..] {
                [""] => ("--null-message", ""),
                [_] => ("--stdin-file", ""),
                _ => ("--stdin-line", "\n"),
            };
            let mut input = tempfile::tempfile_in(self.folder.path())?;
            write!(input, "{}{end}", lines.join("\n"))?;
            input.rewind()?;
            run(self.client("mosquitto_pub", topic).arg(mode).args(options).stdin(input))?;
        }
        Ok(())
    }

    /// Starts `mosquitto_sub` with a persistent session, which receives every message that is published after this call.
    /// `format` is its output format, such as `%t %P %p` for the topic, the user properties and the payload.
    ///
    /// # Errors
    /// If `mosquitto_sub` fails.
    pub fn subscribe(&self, filter: &str, format: &str) -> Result<Subscriber> {
        let output = NamedTempFile::new_in(self.folder.path())?;
        let command = || {
            let mut command = self.client("mosquitto_sub", filter);
            command.args(["-F", format, "-c", "-i"]).args(output.path().file_name());
            command
        };
        // The first process exits as soon as it has subscribed.
        run(command().arg("-E"))?;
        let process = Process(command().stdin(Stdio::null()).stdout(output.reopen()?).spawn()?);
        Ok(Subscriber { _process: process, output })
    }

    fn client(&self, program: &str, topic: &str) -> Command {
        let mut command = Command::new(program);
        command.args(["-h", "127.0.0.1", "-p", &self.port.to_string(), "-V", "5", "-q", "1", "-t", topic]);
        // Hides the user's own default options.
        command.env("XDG_CONFIG_HOME", self.folder.path());
        command
    }
}

/// A running `mosquitto_sub`. Dropping it kills the process.
#[derive(Debug)]
pub struct Subscriber {
    _process: Process,
    output: NamedTempFile,
}

impl Subscriber {
    /// Returns a line for each message that has arrived.
    #[must_use]
    pub fn lines(&self) -> Vec<String> {
        let text = fs::read_to_string(self.output.path()).unwrap_or_default();
        text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n')).map(str::to_owned).collect()
    }
}

fn run(command: &mut Command) -> Result<()> {
    let output = command.output()?;
    // A refused message is only a warning on standard error.
    if output.status.success() && output.stderr.is_empty() {
        return Ok(());
    }
    let (program, message) = (command.get_program().display(), String::from_utf8_lossy(&output.stderr));
    Err(Error::other(format!("{program} failed ({}): {message}", output.status)))
}
