//! PostgreSQL out of programs of this machine: clusters that listen on loopback alone, and keep to one folder.

use std::fs;
use std::io::{Error, Result};
use std::os::unix::fs::{MetadataExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::{Service, free_port, which};

/// It refuses to be root. Then it is the user of its package.
const USER: &str = "postgres";

/// The variable that names the folder of the programs, where they are not the system's.
pub const BIN: &str = "EINMAL_POSTGRES_BIN";

/// Its programs, and who they run as.
#[derive(Clone, Debug)]
pub struct Programs {
    bin: PathBuf,
    user: Option<(u32, u32)>,
}

/// The folder with `initdb` and `postgres`. Debian keeps it off the path, one for each version.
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
    /// Whether they are here, whoever may run them.
    #[must_use]
    pub fn are_here() -> bool {
        bin().is_some()
    }

    /// Those of the newest version; `None` where there are none, or nobody whom they would run as.
    #[must_use]
    pub fn find() -> Option<Self> {
        Self::at(bin()?)
    }

    /// Those in this folder.
    #[must_use]
    pub fn at(bin: PathBuf) -> Option<Self> {
        let id = |flag: &str| {
            let output = Command::new("id").args([flag, USER]).output().ok()?;
            String::from_utf8(output.stdout).ok()?.trim().parse::<u32>().ok()
        };
        let root = fs::metadata("/proc/self").is_ok_and(|own| own.uid() == 0);
        let user = if root { Some((id("-u")?, id("-g")?)) } else { None };
        Some(Self { bin, user })
    }

    /// Gives a folder to who they run as.
    ///
    /// # Errors
    /// When the system refuses.
    pub fn give(&self, dir: &Path) -> Result<()> {
        self.user.map_or(Ok(()), |(uid, gid)| chown(dir, Some(uid), Some(gid)))
    }

    /// One of them.
    #[must_use]
    pub fn command(&self, name: &str) -> Command {
        let mut command = Command::new(self.bin.join(name));
        // As `runuser` would, but with no process between.
        if let Some((uid, gid)) = self.user {
            command.gid(gid).uid(uid);
        }
        command.env("LC_ALL", "C.UTF-8");
        command
    }
}

/// A cluster that may be stopped, killed and started again, at one port. Dropped, it is killed; its folder stays.
#[derive(Debug)]
pub struct Cluster {
    programs: Programs,
    dir: PathBuf,
    port: u16,
    /// Of each start, beside what is said there.
    settings: String,
    locales: Option<PathBuf>,
}

impl Cluster {
    /// A new one in a folder that is empty, not started yet. `None` where its programs are not.
    ///
    /// # Errors
    /// When it can't be made.
    pub fn make(dir: &Path) -> Result<Option<Self>> {
        Programs::find().map(|programs| Self::make_with(programs, dir)).transpose()
    }

    /// The same with these programs.
    ///
    /// # Errors
    /// When it can't be made.
    pub fn make_with(programs: Programs, dir: &Path) -> Result<Self> {
        programs.give(dir)?;
        let own = Self::in_dir(programs, dir)?;
        let arguments = ["--auth=trust", "--username=einmal", "--encoding=UTF8", "--locale=C.UTF-8", "--no-sync"];
        own.run("initdb", &arguments)?;
        Ok(own)
    }

    fn in_dir(programs: Programs, dir: &Path) -> Result<Self> {
        let settings = "-c listen_addresses=127.0.0.1 -c unix_socket_directories=".to_owned();
        Ok(Self { programs, dir: dir.to_path_buf(), port: free_port()?, settings, locales: None })
    }

    /// A copy of it in another folder that follows it, not started yet.
    ///
    /// # Errors
    /// When it can't be made.
    pub fn standby(&self, dir: &Path) -> Result<Self> {
        self.programs.give(dir)?;
        let standby = Self::in_dir(self.programs.clone(), dir)?;
        let primary = format!("host=127.0.0.1 port={} user=einmal", self.port);
        standby.run("pg_basebackup", &["-R", "-X", "stream", "-c", "fast", "--no-sync", "-d", &primary])?;
        Ok(standby)
    }

    /// Runs one of its programs on it.
    fn run(&self, program: &str, arguments: &[&str]) -> Result<()> {
        let mut command = self.programs.command(program);
        if let Some(locales) = &self.locales {
            command.env("LOCPATH", locales);
        }
        command.current_dir(&self.dir).arg("-D").arg(self.dir.join("data")).args(arguments);
        let log = fs::File::create(self.dir.join(format!("{program}.txt")))?;
        // Not a pipe: the server keeps what its starter has open.
        let status = command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).status()?;
        if status.success() {
            return Ok(());
        }
        let output = fs::read_to_string(self.dir.join(format!("{program}.txt"))).unwrap_or_default();
        Err(Error::other(format!("{program} {arguments:?}: {status}: {output}")))
    }

    /// The port on loopback.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The address for clients.
    #[must_use]
    pub fn address(&self) -> String {
        Service::Postgres.address_at("127.0.0.1", self.port)
    }

    /// One of its programs for clients, as `pgbench`, told where it is.
    #[must_use]
    pub fn client(&self, name: &str) -> Command {
        let mut command = self.programs.command(name);
        command.current_dir(&self.dir).env("PGHOST", "127.0.0.1").env("PGPORT", self.port.to_string());
        command.env("PGUSER", "einmal").env("PGDATABASE", "postgres");
        command
    }

    /// Has it say its messages in this language from the next start on, as `de`. A copy of the C locale under that
    /// language's name is enough for it, so that nothing has to be installed.
    ///
    /// # Errors
    /// When there is no such locale to copy.
    pub fn speak(&mut self, language: &str) -> Result<()> {
        let name = format!("{language}_{}.UTF-8", language.to_uppercase());
        let locales = self.dir.join("locales");
        copy_dir(Path::new("/usr/lib/locale/C.utf8"), &locales.join(&name))?;
        self.locales = Some(locales);
        self.settings += &format!(" -c lc_messages={name}");
        Ok(())
    }

    /// Starts it, and waits until it answers. Each setting is as `name=value`.
    ///
    /// # Errors
    /// When it does not start.
    pub fn start(&self, settings: &[&str]) -> Result<()> {
        let own = settings.iter().map(|setting| format!(" -c {setting}")).collect::<String>();
        let all = format!("-p {} {}{own}", self.port, self.settings);
        self.run("pg_ctl", &["-w", "-l", "log.txt", "-o", &all, "start"])
    }

    /// Ends every process of it at once, with what it had in memory.
    ///
    /// # Errors
    /// When it does not run.
    pub fn kill(&self) -> Result<()> {
        self.run("pg_ctl", &["-m", "immediate", "stop"])
    }

    /// Sends every process of it a signal, as `STOP` and `CONT`: the server hangs, and goes on.
    ///
    /// # Errors
    /// When it does not run.
    pub fn signal(&self, signal: &str) -> Result<()> {
        let file = fs::read_to_string(self.dir.join("data/postmaster.pid"))?;
        let postmaster = file.lines().next().unwrap_or_default();
        let send = |pids: &str| Command::new("sh").args(["-c", &format!("kill -{signal} {pids}")]).status();
        // It first, so that it starts no others meanwhile.
        send(postmaster)?;
        let is_child = |pid: &String| {
            let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
            // After the name, which is in brackets: the state, and the parent.
            let parent = stat.rsplit_once(')').and_then(|(_, rest)| rest.split_whitespace().nth(1));
            parent == Some(postmaster)
        };
        let all = fs::read_dir("/proc")?.flatten().filter_map(|entry| entry.file_name().into_string().ok());
        let children: Vec<String> = all.filter(is_child).collect();
        send(&children.join(" ")).map(drop)
    }

    /// Makes the one that others write to out of a standby.
    ///
    /// # Errors
    /// When it is none.
    pub fn promote(&self) -> Result<()> {
        self.run("pg_ctl", &["-w", "promote"])
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if self.dir.join("data/postmaster.pid").exists() {
            // What stands still does not end.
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
            fs::copy_dir(&entry, &target)?;
        }
    }
    Ok(())
}
