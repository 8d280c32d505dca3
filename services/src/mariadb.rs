//! Runs a MariaDB server from a locally installed binary. The server listens only on loopback, and writes only to its
//! own temporary directory.

use std::fs;
use std::io::Result;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

use crate::process::Process;
use crate::{free_port, server_folder, skip, which};

/// Returns the path of the server's binary. If it is not installed, records the current test as skipped.
#[must_use]
pub fn program_or_skip() -> Option<PathBuf> {
    let program = which("mariadbd");
    if program.is_none() {
        skip(std::thread::current().name().unwrap_or("mysql"), "mariadb", ": run `cargo xtask setup`");
    }
    program
}

/// A server process with the empty database `app`. Dropping it kills the process and removes its data.
#[derive(Debug)]
pub struct Server {
    /// The loopback port.
    pub port: u16,
    command: Command,
    process: Option<Process>,
    folder: TempDir,
}

impl Server {
    /// Starts a server that accepts every user.
    ///
    /// # Errors
    /// If the server exits or does not start. The error contains its log.
    pub fn start(program: &Path) -> Result<Self> {
        Self::start_in(program, server_folder()?)
    }

    /// Like [`start`](Self::start), with the data in `folder`. A benchmark needs the data on a disk.
    ///
    /// # Errors
    /// If the server exits or does not start. The error contains its log.
    pub fn start_in(program: &Path, folder: TempDir) -> Result<Self> {
        let (port, path) = (free_port()?, folder.path().display());
        fs::create_dir_all(folder.path().join("data/app"))?;
        let mut command = Command::new(program);
        // Without the grant tables, the server starts on an empty directory, which saves seconds of installation.
        command.args([
            "--no-defaults",
            "--skip-grant-tables",
            "--bind-address=127.0.0.1",
            "--skip-name-resolve",
        ]);
        command.args([
            "--innodb-log-file-size=16M",
            "--innodb-use-native-aio=0",
            "--character-set-server=utf8mb4",
        ]);
        command.args(rustix::process::geteuid().is_root().then_some("--user=root"));
        command.args([
            format!("--port={port}"),
            format!("--datadir={path}/data"),
            format!("--tmpdir={path}"),
        ]);
        command.args([format!("--socket={path}/socket"), format!("--pid-file={path}/pid")]);
        let mut server = Self { port, command, process: None, folder };
        server.restart()?;
        Ok(server)
    }

    /// Returns the connection URL.
    #[must_use]
    pub fn address(&self) -> String {
        format!("mysql://root@127.0.0.1:{}/app", self.port)
    }

    /// Starts the server again with the same port and data. A running server is killed first.
    ///
    /// # Errors
    /// If the server exits or does not start. The error contains its log.
    pub fn restart(&mut self) -> Result<()> {
        self.kill();
        let log = self.folder.path().join("server.log");
        self.process = Some(Process::start(&mut self.command, &log, "ready for connections")?);
        Ok(())
    }

    /// Kills the server with SIGKILL.
    pub fn kill(&mut self) {
        self.process = None;
    }
}
