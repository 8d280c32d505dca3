//! Redis and Valkey out of programs of this machine: servers that listen on loopback alone, and keep to one folder.

use std::fs;
use std::io::{BufRead, BufReader, Error, Result, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use crate::{free_port, skip};

/// Which server. Debian 12's Redis is too old, so both are conda-forge's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flavour {
    /// The oldest that the store takes.
    Redis,
    /// Its fork.
    Valkey,
}

impl Flavour {
    /// Both.
    pub const ALL: [Self; 2] = [Self::Redis, Self::Valkey];

    /// The variable that names its program, its name, and its package.
    #[must_use]
    pub const fn names(self) -> (&'static str, &'static str, &'static str) {
        match self {
            Self::Redis => ("EINMAL_REDIS_SERVER", "redis-server", "redis-server=7.2"),
            Self::Valkey => ("EINMAL_VALKEY_SERVER", "valkey-server", "valkey-server"),
        }
    }

    /// Where `cargo xtask test` installs it.
    #[must_use]
    pub fn folder(self) -> PathBuf {
        Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../target")).join(self.names().1)
    }

    /// Its program, if that is here.
    #[must_use]
    pub fn program(self) -> Option<PathBuf> {
        let (variable, name, _) = self.names();
        std::env::var_os(variable)
            .map(PathBuf::from)
            .or_else(|| Some(self.folder().join("bin").join(name)).filter(|path| path.is_file()))
    }

    /// The same; without it the test that runs is written down as skipped.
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

/// A server. It is killed when this is dropped.
#[derive(Debug)]
pub struct Server {
    /// Its port.
    pub port: u16,
    command: Command,
    log: PathBuf,
    child: Option<Child>,
}

impl Server {
    /// One that has not started, with its files in `folder`. It syncs each write unless `settings`, which are lines of its
    /// configuration, say otherwise.
    ///
    /// # Errors
    /// When the system refuses.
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
        // For its allocator this one would be meant otherwise.
        command.env_remove("MALLOC_CONF");
        Ok(Self { port, command, log, child: None })
    }

    /// To set its environment.
    pub const fn command(&mut self) -> &mut Command {
        &mut self.command
    }

    /// Its address.
    #[must_use]
    pub fn address(&self) -> String {
        format!("redis://127.0.0.1:{}", self.port)
    }

    /// Its process, while it runs.
    #[must_use]
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// Starts it, also again, and waits until it answers.
    ///
    /// # Errors
    /// When it ends instead, with its log.
    pub fn start(&mut self) -> Result<()> {
        self.kill();
        let child = self.child.insert(self.command.spawn()?);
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

    /// As `kill -9`.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = (child.kill(), child.wait());
            // What libfaketime leaves of a process that is killed.
            for name in ["faketime_shm", "sem.faketime_sem"] {
                let _ = fs::remove_file(format!("/dev/shm/{name}_{}", child.id()));
            }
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
