//! Runs a MongoDB server from a locally installed binary. The server listens only on loopback, and writes only to its
//! own temporary directory.

use std::io::Result;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

use crate::process::Process;
use crate::{free_port, server_folder, skip, which};

/// Returns the directory in which `cargo xtask test --long` installs the server.
#[must_use]
pub fn folder() -> PathBuf {
    concat!(env!("CARGO_MANIFEST_DIR"), "/../target/mongodb").into()
}

/// Returns the path of the server's binary, if it is installed.
#[must_use]
pub fn program() -> Option<PathBuf> {
    Some(folder().join("bin/mongod")).filter(|path| path.is_file()).or_else(|| which("mongod"))
}

/// Returns the path of the server's binary. If it is not installed, records the current test as skipped.
#[must_use]
pub fn program_or_skip() -> Option<PathBuf> {
    let program = program();
    if program.is_none() {
        skip(
            std::thread::current().name().unwrap_or("mongodb"),
            "mongodb",
            ": run `cargo xtask test --long`",
        );
    }
    program
}

/// A server process. Dropping it kills the process and removes its data.
#[derive(Debug)]
pub struct Server {
    /// The loopback port.
    pub port: u16,
    command: Command,
    process: Option<Process>,
    folder: TempDir,
}

impl Server {
    /// Starts the only member of the replica set `test`. This crate has no MongoDB client, so the caller must send
    /// `replSetInitiate`, and wait until the server is the primary.
    ///
    /// # Errors
    /// If the server exits or does not start. The error contains its log.
    pub fn start(program: &Path) -> Result<Self> {
        let (port, folder) = (free_port()?, server_folder()?);
        let mut command = Command::new(program);
        command.args(["--bind_ip=127.0.0.1", "--nounixsocket", "--replSet=test", "--oplogSize=64"]);
        command.arg(format!("--port={port}")).arg("--dbpath").arg(folder.path());
        let mut server = Self { port, command, process: None, folder };
        server.restart()?;
        Ok(server)
    }

    /// Returns the connection URL.
    #[must_use]
    pub fn address(&self) -> String {
        format!("mongodb://127.0.0.1:{}/app?directConnection=true", self.port)
    }

    /// Starts the server again with the same port and data. A running server is killed first.
    ///
    /// # Errors
    /// If the server exits or does not start. The error contains its log.
    pub fn restart(&mut self) -> Result<()> {
        self.kill();
        let log = self.folder.path().join("server.log");
        self.process = Some(Process::start(&mut self.command, &log, "Waiting for connections")?);
        Ok(())
    }

    /// Kills the server with SIGKILL.
    pub fn kill(&mut self) {
        self.process = None;
    }
}
