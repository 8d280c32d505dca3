//! RabbitMQ out of programs of this machine: a node that listens on loopback alone, and keeps to one folder.

use std::ffi::{OsStr, OsString};
use std::io::Result;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fmt, fs};

use crate::{Service, which};

/// Where Debian has them, behind a wrapper that changes the user and the folder.
const DEBIAN: &str = "/usr/lib/rabbitmq/bin";

/// Names the folder of RabbitMQ 4 where it is not in the usual one.
const V4_DIR_VARIABLE: &str = "EINMAL_RABBITMQ_4";

/// The package of RabbitMQ 4 on conda-forge.
pub const PACKAGE_OF_FOUR: &str = "rabbitmq-server=4.2";

/// Which RabbitMQ: they differ in what they do with a message that comes back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Release {
    /// The one that comes with this machine's system: 3.10 on Debian 12.
    #[default]
    System,
    /// 4.2, from conda-forge.
    Four,
}

impl Release {
    /// Where `micromamba` puts 4.2, and a test looks for it.
    #[must_use]
    pub fn folder_of_four() -> PathBuf {
        let default_dir = || concat!(env!("CARGO_MANIFEST_DIR"), "/../target/rabbitmq-4.2").into();
        env::var_os(V4_DIR_VARIABLE).filter(|folder| !folder.is_empty()).map_or_else(default_dir, PathBuf::from)
    }

    /// Whether its programs are here.
    #[must_use]
    pub fn is_here(self) -> bool {
        self.program("rabbitmq-server").is_some() && self.epmd().is_some()
    }

    /// Not by the wrappers that packages put on the path: they change the user and the folder.
    fn program(self, name: &str) -> Option<PathBuf> {
        let file = |folder: &Path| Some(folder.join(name)).filter(|path| path.is_file());
        match self {
            Self::System => file(Path::new(DEBIAN)).or_else(|| which(name)),
            Self::Four => file(&Self::folder_of_four().join("lib/rabbitmq/sbin")),
        }
    }

    fn epmd(self) -> Option<PathBuf> {
        match self {
            Self::System => which("epmd"),
            Self::Four => Some(Self::folder_of_four().join("bin/epmd")).filter(|path| path.is_file()),
        }
    }

    /// With its own Erlang in front.
    fn path(self) -> OsString {
        let path = env::var_os("PATH").unwrap_or_default();
        match self {
            Self::System => path,
            Self::Four => {
                let own = Self::folder_of_four().join("bin").into_os_string();
                [own, path].join(OsStr::new(":"))
            }
        }
    }
}

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::System => "rabbitmq",
            Self::Four => "rabbitmq-4",
        })
    }
}

/// What its nodes and tools say to each other stays here.
const LOOPBACK: &str = "-kernel inet_dist_use_interface {127,0,0,1}";

/// A node, by its folder and its ports.
#[derive(Clone, Copy, Debug)]
pub struct Node<'a> {
    /// Whose programs it runs.
    pub release: Release,
    /// For its settings and its data.
    pub dir: &'a Path,
    /// For clients.
    pub port: u16,
    /// Where its tools find it.
    pub distribution: u16,
    /// Of an epmd of its own: the one that it would start stays behind and listens everywhere.
    pub epmd: u16,
}

impl Node<'_> {
    /// The address for clients.
    #[must_use]
    pub fn address(&self) -> String {
        Service::RabbitMq.address_at("127.0.0.1", self.port)
    }

    /// Its epmd, which must listen before the node starts.
    #[must_use]
    pub fn epmd(&self) -> Command {
        let mut command = Command::new(self.release.epmd().unwrap_or_else(|| "epmd".into()));
        command.args(["-address", "127.0.0.1", "-port", &self.epmd.to_string()]);
        command
    }

    /// The node itself, with these further lines of `rabbitmq.conf`.
    ///
    /// # Errors
    /// When its settings can't be written.
    pub fn server(&self, settings: &str) -> Result<Command> {
        // None: no plugin, no port for one.
        fs::write(self.dir.join("enabled_plugins"), "[].\n")?;
        fs::write(self.dir.join("rabbitmq.conf"), format!("loopback_users.guest = true\n{settings}\n"))?;
        fs::write(self.dir.join("rabbitmq-env.conf"), "")?;
        Ok(self.command("rabbitmq-server"))
    }

    /// One of its programs, as `rabbitmqctl`, for this node.
    #[must_use]
    pub fn command(&self, name: &str) -> Command {
        let dir = self.dir;
        // Schedulers that wait, not spin: the tests need the cores.
        let erlang = format!("{LOOPBACK} +sbwt none +sbwtdcpu none +sbwtdio none");
        let mut command = Command::new(self.release.program(name).unwrap_or_else(|| name.into()));
        command
            // For the cookie.
            .env("HOME", dir)
            .env("PATH", self.release.path())
            .env("LC_ALL", "C.UTF-8")
            .env("ERL_EPMD_ADDRESS", "127.0.0.1")
            .env("ERL_EPMD_PORT", self.epmd.to_string())
            // Then its script becomes the server, in place of a parent that waits for it.
            .env("RUNNING_UNDER_SYSTEMD", "1")
            .env_remove("NOTIFY_SOCKET")
            .env("RABBITMQ_NODENAME", format!("einmal-{}@localhost", self.port))
            .env("RABBITMQ_NODE_IP_ADDRESS", "127.0.0.1")
            .env("RABBITMQ_NODE_PORT", self.port.to_string())
            .env("RABBITMQ_DIST_PORT", self.distribution.to_string())
            .env("RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS", &erlang)
            .env("RABBITMQ_CTL_ERL_ARGS", &erlang)
            .env("RABBITMQ_MNESIA_BASE", dir.join("mnesia"))
            .env("RABBITMQ_LOG_BASE", dir.join("log"))
            .env("RABBITMQ_LOGS", "-")
            .env("RABBITMQ_PID_FILE", dir.join("pid"))
            .env("RABBITMQ_GENERATED_CONFIG_DIR", dir.join("config"))
            .env("RABBITMQ_ENABLED_PLUGINS_FILE", dir.join("enabled_plugins"))
            .env("RABBITMQ_CONFIG_FILE", dir.join("rabbitmq.conf"))
            .env("RABBITMQ_CONF_ENV_FILE", dir.join("rabbitmq-env.conf"));
        command
    }
}
