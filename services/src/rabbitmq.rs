//! Runs a RabbitMQ node from locally installed binaries. The node listens only on loopback, and writes only to its
//! own directory.

use std::ffi::{OsStr, OsString};
use std::io::Result;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fmt, fs};

use crate::{Service, which};

/// The location of RabbitMQ's scripts on Debian.
const DEBIAN_SCRIPT_DIR: &str = "/usr/lib/rabbitmq/bin";

/// The environment variable that overrides the installation directory of RabbitMQ 4.
const V4_DIR_VARIABLE: &str = "EINMAL_RABBITMQ_4";

/// The package of RabbitMQ 4 on conda-forge.
pub const V4_PACKAGE: &str = "rabbitmq-server=4.2";

/// A RabbitMQ version. The versions differ in how they treat requeued messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Release {
    /// The system's package, which is version 3.10 on Debian 12.
    #[default]
    System,
    /// Version 4.2, from conda-forge.
    Four,
}

impl Release {
    /// Returns the directory in which `micromamba` installs version 4.2.
    #[must_use]
    pub fn v4_dir() -> PathBuf {
        let default_dir = || concat!(env!("CARGO_MANIFEST_DIR"), "/../target/rabbitmq-4.2").into();
        env::var_os(V4_DIR_VARIABLE)
            .filter(|folder| !folder.is_empty())
            .map_or_else(default_dir, PathBuf::from)
    }

    /// Returns whether this version is installed.
    #[must_use]
    pub fn is_installed(self) -> bool {
        self.program("rabbitmq-server").is_some() && self.epmd().is_some()
    }

    /// Finds a script. It avoids the wrappers that packages put on `PATH`, because they change the user and the
    /// directory.
    fn program(self, name: &str) -> Option<PathBuf> {
        let file = |folder: &Path| Some(folder.join(name)).filter(|path| path.is_file());
        match self {
            Self::System => file(Path::new(DEBIAN_SCRIPT_DIR)).or_else(|| which(name)),
            Self::Four => file(&Self::v4_dir().join("lib/rabbitmq/sbin")),
        }
    }

    fn epmd(self) -> Option<PathBuf> {
        match self {
            Self::System => which("epmd"),
            Self::Four => Some(Self::v4_dir().join("bin/epmd")).filter(|path| path.is_file()),
        }
    }

    /// Returns a `PATH` on which this version's Erlang comes first.
    fn path(self) -> OsString {
        let path = env::var_os("PATH").unwrap_or_default();
        match self {
            Self::System => path,
            Self::Four => {
                let release_bin = Self::v4_dir().join("bin").into_os_string();
                [release_bin, path].join(OsStr::new(":"))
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

/// Restricts the Erlang distribution traffic between the node and its tools to loopback.
const LOOPBACK_ONLY_FLAG: &str = "-kernel inet_dist_use_interface {127,0,0,1}";

/// The directory and ports of a node.
#[derive(Clone, Copy, Debug)]
pub struct Node<'a> {
    /// The version to run.
    pub release: Release,
    /// The directory for the configuration and the data.
    pub dir: &'a Path,
    /// The AMQP port.
    pub port: u16,
    /// The Erlang distribution port, which tools such as `rabbitmqctl` connect to.
    pub distribution: u16,
    /// The port of the node's own epmd. The epmd that RabbitMQ would start listens on all interfaces and outlives the
    /// node.
    pub epmd: u16,
}

impl Node<'_> {
    /// Returns the connection URL.
    #[must_use]
    pub fn address(&self) -> String {
        Service::RabbitMq.address_at("127.0.0.1", self.port)
    }

    /// Returns the command that runs epmd, which must be listening before the node starts.
    #[must_use]
    pub fn epmd(&self) -> Command {
        let mut command = Command::new(self.release.epmd().unwrap_or_else(|| "epmd".into()));
        command.args(["-address", "127.0.0.1", "-port", &self.epmd.to_string()]);
        command
    }

    /// Writes the configuration, with `settings` appended to `rabbitmq.conf`, and returns the command that runs the
    /// node.
    ///
    /// # Errors
    /// If the configuration can't be written.
    pub fn server(&self, settings: &str) -> Result<Command> {
        // Without plugins, the node opens no further ports.
        fs::write(self.dir.join("enabled_plugins"), "[].\n")?;
        fs::write(self.dir.join("rabbitmq.conf"), format!("loopback_users.guest = true\n{settings}\n"))?;
        fs::write(self.dir.join("rabbitmq-env.conf"), "")?;
        Ok(self.command("rabbitmq-server"))
    }

    /// Returns a command that runs a RabbitMQ script, such as `rabbitmqctl`, for this node.
    #[must_use]
    pub fn command(&self, name: &str) -> Command {
        let dir = self.dir;
        // Turn off the schedulers' busy waiting, because the tests need the CPU.
        let erlang = format!("{LOOPBACK_ONLY_FLAG} +sbwt none +sbwtdcpu none +sbwtdio none");
        let mut command = Command::new(self.release.program(name).unwrap_or_else(|| name.into()));
        command
            // Erlang stores its cookie in the home directory.
            .env("HOME", dir)
            .env("PATH", self.release.path())
            .env("LC_ALL", "C.UTF-8")
            .env("ERL_EPMD_ADDRESS", "127.0.0.1")
            .env("ERL_EPMD_PORT", self.epmd.to_string())
            // With this variable the script executes the server directly, instead of starting it as a child process.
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
