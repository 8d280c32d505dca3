//! A dedicated RabbitMQ broker behind a proxy, which a test may pause, kill and restart.
//!
//! It runs from locally installed binaries, so it is not available if RabbitMQ runs only in Docker.

use std::fs::{self, File};
use std::net::{Ipv4Addr, TcpStream};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use einmal_services::rabbitmq::{Node, Release};
use einmal_services::{Service, address_or_skip, free_port, probe, skip};
use rustix::process::{Pid, Signal, kill_process};

use crate::running::until;
use einmal_services::proxy::Proxy;

/// The hint for a test that is skipped because no dedicated broker can be started.
pub const NO_DEDICATED_BROKER: &str = ": a dedicated broker needs `cargo xtask services up --from programs`";

/// A broker, and the proxy through which clients connect to it. Dropping it kills the broker.
#[derive(Debug)]
pub struct DedicatedBroker {
    /// The proxy, for injecting network faults.
    pub proxy: Proxy,
    release: Release,
    directory: tempfile::TempDir,
    /// The ports for AMQP, Erlang distribution and epmd.
    ports: [u16; 3],
    settings: String,
    /// The nodes of a cluster share the epmd of the first node.
    epmd: Option<Child>,
    process: Option<Child>,
}

impl DedicatedBroker {
    /// Starts a broker of this version, with extra lines for `rabbitmq.conf`. Returns `None` if the test is skipped.
    ///
    /// # Errors
    /// If the broker does not start.
    pub async fn for_test(test: &str, release: Release, settings: &str) -> Result<Option<Self>> {
        if address_or_skip(Service::RabbitMq, test).is_none() {
            return Ok(None);
        }
        let broker = Self::start_release(release, settings).await?;
        if broker.is_none() {
            skip(test, release, NO_DEDICATED_BROKER);
        }
        Ok(broker)
    }

    /// Starts a broker, and waits until it is ready. Returns `None` if RabbitMQ is not installed.
    ///
    /// # Errors
    /// If the broker does not start.
    pub async fn start() -> Result<Option<Self>> {
        Self::start_with("").await
    }

    /// Starts a broker with extra lines for `rabbitmq.conf`, such as `consumer_timeout = 60000`.
    ///
    /// # Errors
    /// If the broker does not start.
    pub async fn start_with(settings: &str) -> Result<Option<Self>> {
        Self::start_release(Release::default(), settings).await
    }

    async fn start_release(release: Release, settings: &str) -> Result<Option<Self>> {
        if !release.is_installed() {
            return Ok(None);
        }
        let directory = einmal_services::server_folder()?;
        let ports = [free_port()?, free_port()?, free_port()?];
        let [port, distribution, epmd_port] = ports;
        let node = Node { release, dir: directory.path(), port, distribution, epmd: epmd_port };
        let epmd = with_log_file(&mut node.epmd(), &directory)?.spawn().context("epmd")?;
        let proxy = Proxy::start(format!("127.0.0.1:{port}")).await?;
        let (settings, epmd) = (settings.to_owned(), Some(epmd));
        let mut broker = Self { proxy, release, directory, ports, settings, epmd, process: None };
        until("epmd to listen", || Ok(TcpStream::connect((Ipv4Addr::LOCALHOST, epmd_port)).is_ok())).await?;
        broker.run().await?;
        Ok(Some(broker))
    }

    /// Starts another node, and joins it to the cluster of this node, which must not be dropped before the new one.
    ///
    /// # Errors
    /// If the node does not start, or can't join.
    pub async fn add_node(&self) -> Result<Self> {
        let directory = einmal_services::server_folder()?;
        // The nodes authenticate each other with this file.
        fs::copy(self.directory.path().join(".erlang.cookie"), directory.path().join(".erlang.cookie"))?;
        let port = free_port()?;
        let ports = [port, free_port()?, self.node().epmd];
        let proxy = Proxy::start(format!("127.0.0.1:{port}")).await?;
        let (release, settings) = (self.release, self.settings.clone());
        let mut node = Self { proxy, release, directory, ports, settings, epmd: None, process: None };
        node.run().await?;
        node.control(&["stop_app"]).await?;
        node.control(&["join_cluster", &self.name()]).await?;
        node.control(&["start_app"]).await?;
        Ok(node)
    }

    /// Returns the node's name, as `rabbitmqctl` shows it.
    #[must_use]
    pub fn name(&self) -> String {
        format!("einmal-{}@localhost", self.node().port)
    }

    fn node(&self) -> Node<'_> {
        let [port, distribution, epmd] = self.ports;
        Node { release: self.release, dir: self.directory.path(), port, distribution, epmd }
    }

    /// Returns the URL that connects through the proxy.
    #[must_use]
    pub fn address(&self) -> String {
        Service::RabbitMq.address_at("127.0.0.1", self.proxy.address().port())
    }

    /// Returns the URL that bypasses the proxy, for clients that its faults must not affect.
    #[must_use]
    pub fn direct(&self) -> String {
        self.node().address()
    }

    /// Starts the broker process on its existing data, and waits until it is ready.
    ///
    /// # Errors
    /// If the broker exits.
    pub async fn run(&mut self) -> Result<()> {
        let mut command = self.node().server(&self.settings)?;
        let process =
            self.process.insert(with_log_file(&mut command, &self.directory)?.spawn().context("rabbitmq")?);
        let address = Service::RabbitMq.address_at("127.0.0.1", self.ports[0]);
        loop {
            let probed = address.clone();
            // The probe blocks, and the proxy runs on this runtime too.
            let response =
                tokio::task::spawn_blocking(move || probe::server_version(Service::RabbitMq, &probed))
                    .await?;
            if response.is_ok() {
                return Ok(());
            }
            if let Some(status) = process.try_wait()? {
                let log = fs::read_to_string(self.directory.path().join("log.txt"))?;
                let end = log.len().saturating_sub(2_000);
                anyhow::bail!("the broker exited with {status}: {}", log.get(end..).unwrap_or_default());
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Runs `rabbitmqctl` with arguments such as `["set_vm_memory_high_watermark", "absolute", "1MB"]`, and returns
    /// its output.
    ///
    /// # Errors
    /// If the command fails.
    pub async fn control(&self, arguments: &[&str]) -> Result<String> {
        let mut command = self.node().command("rabbitmqctl");
        command.args(arguments).stdin(Stdio::null());
        let output = tokio::task::spawn_blocking(move || command.output()).await??;
        ensure!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Sends a signal to the broker process.
    ///
    /// # Errors
    /// If the broker is not running.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        let id = self.process.as_ref().context("the broker is not running")?.id();
        let id = Pid::from_raw(i32::try_from(id)?).context("invalid process ID")?;
        Ok(kill_process(id, signal)?)
    }

    /// Waits until the broker process has exited.
    ///
    /// # Errors
    /// If the broker is not running.
    pub fn wait(&mut self) -> Result<()> {
        self.process.take().context("the broker is not running")?.wait()?;
        Ok(())
    }
}

fn with_log_file<'c>(command: &'c mut Command, directory: &tempfile::TempDir) -> Result<&'c mut Command> {
    let log = File::options().create(true).append(true).open(directory.path().join("log.txt"))?;
    command.current_dir(directory.path()).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
    Ok(command)
}

impl Drop for DedicatedBroker {
    fn drop(&mut self) {
        // Kill the broker before epmd. SIGKILL also works on a stopped process.
        for process in self.process.iter_mut().chain(&mut self.epmd) {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}
