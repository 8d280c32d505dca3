//! Runs a NATS server with JetStream from a locally installed binary. It listens only on loopback, and writes only to
//! its own temporary directory.

use std::fs;
use std::io::{BufRead, BufReader, Error, Result};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use tempfile::TempDir;

use crate::{free_port, server_folder, skip, which};

/// The environment variable that names a binary to use instead of the system's.
pub const VARIABLE: &str = "EINMAL_NATS_SERVER";

/// Returns the path of the server binary, if it is installed.
#[must_use]
pub fn program() -> Option<PathBuf> {
    std::env::var_os(VARIABLE).map(PathBuf::from).or_else(|| which("nats-server"))
}

/// Returns the path of the server binary. If it is not installed, records the current test as skipped.
#[must_use]
pub fn program_or_skip() -> Option<PathBuf> {
    let program = program();
    if program.is_none() {
        let hint = format!(": set {VARIABLE}, or run `cargo xtask setup`");
        skip(std::thread::current().name().unwrap_or("nats"), "nats-server", &hint);
    }
    program
}

/// A server process. Dropping it kills the process and removes its data.
#[derive(Debug)]
pub struct Server {
    /// The loopback port.
    pub port: u16,
    program: PathBuf,
    folder: TempDir,
    child: Option<Child>,
}

impl Server {
    /// Starts a server. `settings` is added to its configuration file.
    ///
    /// # Errors
    /// If the server exits or does not respond. The error contains its log.
    pub fn start(program: &Path, settings: &str) -> Result<Self> {
        let mut server =
            Self { port: free_port()?, program: program.to_owned(), folder: server_folder()?, child: None };
        server.configure(settings)?;
        server.restart()?;
        Ok(server)
    }

    /// Replaces the settings for the next [restart](Self::restart).
    ///
    /// # Errors
    /// If the configuration file can't be written.
    pub fn configure(&self, settings: &str) -> Result<()> {
        let (port, folder) = (self.port, self.folder.path());
        let text =
            format!("listen: \"127.0.0.1:{port}\"\njetstream {{ store_dir: {folder:?} }}\n{settings}\n");
        fs::write(folder.join("server.conf"), text)
    }

    /// Returns the connection URL.
    #[must_use]
    pub fn address(&self) -> String {
        format!("nats://127.0.0.1:{}", self.port)
    }

    /// Returns the directory that holds the server's configuration and data.
    #[must_use]
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Returns the process ID, if the server is running.
    #[must_use]
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// Starts the server again with the same port and data. A running server is killed first.
    ///
    /// # Errors
    /// If the server exits or does not respond. The error contains its log.
    pub fn restart(&mut self) -> Result<()> {
        self.kill();
        let log = self.folder.path().join("server.log");
        let mut command = Command::new(&self.program);
        command.arg("-c").arg(self.folder.path().join("server.conf"));
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(fs::File::create(&log)?);
        let child = self.child.insert(command.spawn()?);
        // Wait for up to a minute. The server listens only after it has loaded its streams.
        for _ in 0..6000 {
            if child.try_wait()?.is_some() {
                break;
            }
            if greeting(self.port).is_ok_and(|line| line.starts_with("INFO")) {
                return Ok(());
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        Err(Error::other(format!("the server did not start: {}", fs::read_to_string(log)?)))
    }

    /// Shuts the server down gracefully, so that its files are complete.
    ///
    /// # Errors
    /// If the server can't be signalled.
    pub fn stop(&mut self) -> Result<()> {
        let Some(child) = &mut self.child else { return Ok(()) };
        if !Command::new("sh").args(["-c", &format!("kill -INT {}", child.id())]).status()?.success() {
            return Err(Error::other("the server can't be signalled"));
        }
        child.wait()?;
        self.child = None;
        Ok(())
    }

    /// Kills the server with SIGKILL.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = (child.kill(), child.wait());
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.kill();
    }
}

fn greeting(port: u16) -> Result<String> {
    let (stream, mut line) = (TcpStream::connect(("127.0.0.1", port))?, String::new());
    stream.set_read_timeout(Some(Duration::from_secs(10)))?;
    BufReader::new(stream).read_line(&mut line)?;
    Ok(line)
}
