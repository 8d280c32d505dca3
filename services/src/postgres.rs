//! Runs PostgreSQL clusters from locally installed binaries. A cluster listens only on loopback, and writes only to
//! its own directory.

use std::fs;
use std::io::{Error, Result};
use std::os::unix::fs::{MetadataExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::images::POSTGRES_SEARCH_PATH;
use crate::wait::Wait;
use crate::{Service, free_port, which};

/// The user that runs PostgreSQL if this process is root, because PostgreSQL refuses to run as root.
const USER: &str = "postgres";

/// The time within which a killed server must exit. It is the default of `pg_ctl`.
const EXIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The environment variable that names the directory of the binaries, to override the system's installation.
pub const BIN: &str = "EINMAL_POSTGRES_BIN";

/// Returns a statement that drops `schema` with its contents, if it exists.
///
/// The server may still be running a statement of a store that is no longer used, such as its periodic purge. That
/// statement can lock the tables in another order than `DROP SCHEMA` does, so the drop is repeated after a deadlock.
#[must_use]
pub fn drop_schema_sql(schema: &str) -> String {
    format!(
        "DO $$ BEGIN
            LOOP
                BEGIN
                    DROP SCHEMA IF EXISTS {schema} CASCADE;
                    RETURN;
                EXCEPTION WHEN deadlock_detected THEN NULL;
                END;
            END LOOP;
        END $$"
    )
}

/// The PostgreSQL binaries, and the user and group that run them.
#[derive(Clone, Debug)]
pub struct Programs {
    bin: PathBuf,
    user: Option<(u32, u32)>,
}

/// Finds the directory with `initdb` and `postgres`. Debian has one for each version, and none of them is on `PATH`.
fn bin() -> Option<PathBuf> {
    if let Some(named) = std::env::var_os(BIN) {
        return Some(named.into());
    }
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let mut versions: Vec<(u32, PathBuf)> = versions
        .filter_map(|entry| Some((entry.file_name().to_str()?.parse().ok()?, entry.path().join("bin"))))
        .filter(|(_, bin)| bin.join("initdb").is_file() && bin.join("postgres").is_file())
        .collect();
    versions.sort();
    versions.pop().map(|(_, bin)| bin).or_else(|| {
        let bin = which("initdb")?.parent()?.to_path_buf();
        bin.join("postgres").is_file().then_some(bin)
    })
}

impl Programs {
    /// Returns whether the binaries are installed, regardless of whether there is a user to run them.
    #[must_use]
    pub fn are_installed() -> bool {
        bin().is_some()
    }

    /// Finds the newest installed version. Returns `None` if there is none, or if there is no user to run it.
    #[must_use]
    pub fn find() -> Option<Self> {
        Self::in_dir(bin()?)
    }

    /// Uses the binaries in the directory `bin`. Returns `None` if there is no user to run them.
    #[must_use]
    pub fn in_dir(bin: PathBuf) -> Option<Self> {
        let id = |flag: &str| {
            let output = Command::new("id").args([flag, USER]).output().ok()?;
            String::from_utf8(output.stdout).ok()?.trim().parse::<u32>().ok()
        };
        let is_root = fs::metadata("/proc/self").is_ok_and(|own| own.uid() == 0);
        let user = if is_root { Some((id("-u")?, id("-g")?)) } else { None };
        Some(Self { bin, user })
    }

    /// Makes the user that runs the binaries the owner of `dir`.
    ///
    /// # Errors
    /// If `chown` fails.
    pub fn chown_dir(&self, dir: &Path) -> Result<()> {
        self.user.map_or(Ok(()), |(uid, gid)| chown(dir, Some(uid), Some(gid)))
    }

    /// Returns a command that runs the binary `name` as the right user.
    #[must_use]
    pub fn command(&self, name: &str) -> Command {
        let mut command = Command::new(self.bin.join(name));
        // This has the effect of `runuser`, without an intermediate process.
        if let Some((uid, gid)) = self.user {
            command.gid(gid).uid(uid);
        }
        command.env("LC_ALL", "C.UTF-8");
        command
    }
}

/// A cluster that can be paused, killed and restarted on the same port. Dropping it kills the server but leaves its
/// directory.
#[derive(Debug)]
pub struct Cluster {
    programs: Programs,
    dir: PathBuf,
    port: u16,
    /// The command-line settings for every start, in addition to those that are passed to `start`.
    settings: String,
    locales: Option<PathBuf>,
}

impl Cluster {
    /// Initializes a cluster in the empty directory `dir`, without starting it. Returns `None` if PostgreSQL is not
    /// installed.
    ///
    /// # Errors
    /// If `initdb` fails.
    pub fn make(dir: &Path) -> Result<Option<Self>> {
        Programs::find().map(|programs| Self::make_with(programs, dir)).transpose()
    }

    /// Initializes a cluster like [`Cluster::make`], with the given binaries.
    ///
    /// # Errors
    /// If `initdb` fails.
    pub fn make_with(programs: Programs, dir: &Path) -> Result<Self> {
        programs.chown_dir(dir)?;
        let own = Self::in_dir(programs, dir)?;
        let arguments =
            ["--auth=trust", "--username=einmal", "--encoding=UTF8", "--locale=C.UTF-8", "--no-sync"];
        own.run("initdb", &arguments)?;
        Ok(own)
    }

    fn in_dir(programs: Programs, dir: &Path) -> Result<Self> {
        let settings =
            format!("-c listen_addresses=127.0.0.1 -c unix_socket_directories= -c {POSTGRES_SEARCH_PATH}");
        Ok(Self { programs, dir: dir.to_path_buf(), port: free_port()?, settings, locales: None })
    }

    /// Creates a streaming standby of this cluster in `dir`, without starting it.
    ///
    /// # Errors
    /// If `pg_basebackup` fails.
    pub fn standby(&self, dir: &Path) -> Result<Self> {
        self.programs.chown_dir(dir)?;
        let standby = Self::in_dir(self.programs.clone(), dir)?;
        let primary = format!("host=127.0.0.1 port={} user=einmal", self.port);
        standby.run("pg_basebackup", &["-R", "-X", "stream", "-c", "fast", "--no-sync", "-d", &primary])?;
        Ok(standby)
    }

    /// Runs a PostgreSQL program on this cluster's data directory.
    fn run(&self, program: &str, arguments: &[&str]) -> Result<()> {
        let mut command = self.programs.command(program);
        if let Some(locales) = &self.locales {
            command.env("LOCPATH", locales);
        }
        command.current_dir(&self.dir).arg("-D").arg(self.dir.join("data")).args(arguments);
        let log = fs::File::create(self.dir.join(format!("{program}.txt")))?;
        // The server inherits the output of `pg_ctl`, so a pipe would never be closed.
        let status = command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).status()?;
        if status.success() {
            return Ok(());
        }
        let output = fs::read_to_string(self.dir.join(format!("{program}.txt"))).unwrap_or_default();
        Err(Error::other(format!("{program} {arguments:?}: {status}: {output}")))
    }

    /// Returns the loopback port.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the connection URL.
    #[must_use]
    pub fn address(&self) -> String {
        Service::Postgres.address_at("127.0.0.1", self.port)
    }

    /// Returns a command for a client program such as `pgbench`, configured to connect to this cluster.
    #[must_use]
    pub fn client(&self, name: &str) -> Command {
        let mut command = self.programs.command(name);
        command.current_dir(&self.dir).env("PGHOST", "127.0.0.1").env("PGPORT", self.port.to_string());
        command.env("PGUSER", "einmal").env("PGDATABASE", "postgres");
        command
    }

    /// Sets the language of the server's messages, for example `de`, from the next start on. A copy of the C locale
    /// under that language's name is enough, so no locale has to be installed.
    ///
    /// # Errors
    /// If there is no C locale to copy.
    pub fn set_message_language(&mut self, language: &str) -> Result<()> {
        let name = format!("{language}_{}.UTF-8", language.to_uppercase());
        let locales = self.dir.join("locales");
        copy_dir(Path::new("/usr/lib/locale/C.utf8"), &locales.join(&name))?;
        self.locales = Some(locales);
        self.settings += &format!(" -c lc_messages={name}");
        Ok(())
    }

    /// Starts the server, and waits until it accepts connections. Each setting has the form `name=value`.
    ///
    /// # Errors
    /// If the server does not start.
    pub fn start(&self, settings: &[&str]) -> Result<()> {
        let own = settings.iter().map(|setting| format!(" -c {setting}")).collect::<String>();
        let all = format!("-p {} {}{own}", self.port, self.settings);
        self.run("pg_ctl", &["-w", "-l", "log.txt", "-o", &all, "start"])
    }

    /// Stops all server processes immediately, without a checkpoint, as in a crash.
    ///
    /// # Errors
    /// If the server is not running.
    pub fn kill(&self) -> Result<()> {
        self.run("pg_ctl", &["--no-wait", "-m", "immediate", "stop"])?;
        let mut wait = Wait::new("PostgreSQL to exit", EXIT_TIMEOUT);
        while self.pid_file().exists() {
            // The server does not end the process of a client that connects during the shutdown. It waits for that
            // client, which may be behind a stalled link. The signal fails if the server has just exited.
            let _ = self.signal("QUIT");
            wait.block().map_err(Error::other)?;
        }
        Ok(())
    }

    /// Returns the file that exists while the server runs, and that begins with the postmaster's PID.
    fn pid_file(&self) -> PathBuf {
        self.dir.join("data/postmaster.pid")
    }

    /// Sends a signal to all server processes. `STOP` makes the server hang, and `CONT` resumes it.
    ///
    /// # Errors
    /// If the server is not running.
    pub fn signal(&self, signal: &str) -> Result<()> {
        let file = fs::read_to_string(self.pid_file())?;
        let postmaster = file.lines().next().unwrap_or_default();
        let send = |pids: &str| Command::new("sh").args(["-c", &format!("kill -{signal} {pids}")]).output();
        // Signal the postmaster first, so that it starts no new processes in the meantime.
        send(postmaster)?;
        let is_child = |pid: &String| {
            let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
            // The process name is in parentheses, and is followed by the state and the parent's PID.
            let parent = stat.rsplit_once(')').and_then(|(_, rest)| rest.split_whitespace().nth(1));
            parent == Some(postmaster)
        };
        let all = fs::read_dir("/proc")?.flatten().filter_map(|entry| entry.file_name().into_string().ok());
        let children: Vec<String> = all.filter(is_child).collect();
        send(&children.join(" ")).map(drop)
    }

    /// Promotes a standby to primary.
    ///
    /// # Errors
    /// If this cluster is not a standby.
    pub fn promote(&self) -> Result<()> {
        self.run("pg_ctl", &["-w", "promote"])
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if self.pid_file().exists() {
            // A stopped process can't shut down.
            let _ = self.signal("CONT");
            let _ = self.kill();
        }
    }
}

fn copy_dir(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let (entry, target) = entry.map(|entry| (entry.path(), to.join(entry.file_name())))?;
        if entry.is_dir() {
            copy_dir(&entry, &target)?;
        } else {
            fs::copy(&entry, &target)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::net::TcpStream;
    use std::time::Duration;

    use super::Cluster;
    use crate::{Service, server_folder, skip};

    #[test]
    fn kill_ends_a_server_to_which_silent_clients_keep_connecting() {
        let folder = server_folder().unwrap();
        let Some(server) = Cluster::make(folder.path()).unwrap() else {
            let test = "kill_ends_a_server_to_which_silent_clients_keep_connecting";
            return skip(test, Service::Postgres, ": install the server binaries");
        };
        server.start(&["authentication_timeout=600"]).unwrap();
        let connect = |_| {
            std::thread::sleep(Duration::from_millis(1));
            TcpStream::connect(("127.0.0.1", server.port())).ok()
        };

        let _clients = std::thread::scope(|scope| {
            let clients = scope.spawn(|| Vec::from_iter((0..100).map_while(connect)));
            server.kill().unwrap();
            clients.join().unwrap()
        });

        assert!(!server.pid_file().exists());
        server.start(&[]).unwrap();
    }
}
