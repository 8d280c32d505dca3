//! Runs Redis and Valkey servers from locally installed binaries. A server listens only on loopback, and writes only
//! to its own directory.

use std::fs;
use std::io::{BufRead, BufReader, Error, Result, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use crate::{free_port, skip};

/// A server implementation. Debian 12's Redis is too old, so both come from conda-forge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flavour {
    /// Redis 7.2, the oldest version that the store supports.
    Redis,
    /// Valkey, a fork of Redis.
    Valkey,
}

impl Flavour {
    /// All implementations.
    pub const ALL: [Self; 2] = [Self::Redis, Self::Valkey];

    /// Returns the environment variable that overrides the binary's path, the binary's name, and the conda package.
    #[must_use]
    pub const fn names(self) -> (&'static str, &'static str, &'static str) {
        match self {
            Self::Redis => ("EINMAL_REDIS_SERVER", "redis-server", "redis-server=7.2"),
            Self::Valkey => ("EINMAL_VALKEY_SERVER", "valkey-server", "valkey-server"),
        }
    }

    /// Returns the directory in which `cargo xtask test` installs the package.
    #[must_use]
    pub fn folder(self) -> PathBuf {
        Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../target")).join(self.names().1)
    }

    /// Returns the path of the server binary, if it is installed.
    #[must_use]
    pub fn program(self) -> Option<PathBuf> {
        let (variable, name, _) = self.names();
        std::env::var_os(variable)
            .map(PathBuf::from)
            .or_else(|| Some(self.folder().join("bin").join(name)).filter(|path| path.is_file()))
    }

    /// Returns the path of the server binary. If it is not installed, records the current test as skipped.
    #[must_use]
    pub fn program_or_skip(self) -> Option<PathBuf> {
        let (program, (variable, name, _)) = (self.program(), self.names());
        if program.is_none() {
            let hint = format!(": set {variable}, or run `cargo xtask test` with micromamba");
            skip(std::thread::current().name().unwrap_or("redis"), name, &hint);
        }
        program
    }
}

/// A server process. Dropping it kills the process.
#[derive(Debug)]
pub struct Server {
    /// The loopback port.
    pub port: u16,
    command: Command,
    log: PathBuf,
    child: Option<Child>,
}

impl Server {
    /// Configures a server with its files in `folder`, without starting it. `settings` are extra lines of the
    /// configuration file. Unless they override it, the server calls fsync after every write.
    ///
    /// # Errors
    /// If there is no free port, or the configuration can't be written.
    pub fn new(program: &Path, folder: &Path, settings: &[&str]) -> Result<Self> {
        let (port, file, log) = (free_port()?, folder.join("server.conf"), folder.join("server.log"));
        let is_sentinel = settings.iter().any(|line| line.starts_with("sentinel "));
        let durable = if is_sentinel {
            ""
        } else {
            "save \"\"\nappendonly yes\nappendfsync always\nrepl-diskless-sync-delay 0\n"
        };
        fs::create_dir_all(folder)?;
        fs::write(
            &file,
            format!(
                "bind 127.0.0.1\nport {port}\ndir {folder:?}\nlogfile {log:?}\n{durable}{}\n",
                settings.join("\n")
            ),
        )?;
        let mut command = Command::new(program);
        command
            .arg(file)
            .args(is_sentinel.then_some("--sentinel"))
            .stdin(Stdio::null())
            .stdout(Stdio::null());
        // CI sets this variable for rustc's allocator, but Redis's jemalloc would read it too.
        command.env_remove("MALLOC_CONF");
        Ok(Self { port, command, log, child: None })
    }

    /// Returns the command that starts the server, for example to set its environment.
    pub const fn command(&mut self) -> &mut Command {
        &mut self.command
    }

    /// Returns the connection URL.
    #[must_use]
    pub fn address(&self) -> String {
        format!("redis://127.0.0.1:{}", self.port)
    }

    /// Returns the process ID, if the server is running.
    #[must_use]
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// Starts the server, and waits until it has loaded its data. A running server is killed first.
    ///
    /// # Errors
    /// If the server exits or does not respond. The error contains its log.
    pub fn start(&mut self) -> Result<()> {
        self.kill();
        let child = self.child.insert(self.command.spawn()?);
        // Wait for up to a minute.
        for _ in 0..6000 {
            if child.try_wait()?.is_some() {
                break;
            }
            if ping(self.port).is_ok_and(|reply| !reply.starts_with("-LOADING")) {
                return Ok(());
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        Err(Error::other(format!(
            "the server did not start: {}",
            fs::read_to_string(&self.log).unwrap_or_default()
        )))
    }

    /// Kills the server with SIGKILL.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = (child.kill(), child.wait());
            crate::faketime::clean_up(&child);
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.kill();
    }
}

fn ping(port: u16) -> Result<String> {
    let (mut stream, mut line) = (TcpStream::connect(("127.0.0.1", port))?, String::new());
    stream.set_read_timeout(Some(Duration::from_secs(10)))?;
    stream.write_all(b"PING\r\n")?;
    BufReader::new(stream).read_line(&mut line)?;
    Ok(line)
}
