//! A RabbitMQ broker of a test's own, which it may stop, kill and start again, behind a proxy.
//!
//! Out of the programs of this machine; who has them from Docker has none. A test can name the release.

use std::fs::{self, File};
use std::net::{Ipv4Addr, TcpStream};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use einmal_services::rabbitmq::{Node, Release};
use einmal_services::{Service, address_or_skip, free_port, probe, skip};
use rustix::process::{Pid, Signal, kill_process};

use crate::proxy::Proxy;
use crate::running::until;

/// Why a test that wants one is skipped.
pub const NONE_OF_ITS_OWN: &str = ": one of its own needs `cargo xtask services up --from programs`";

/// The broker, and the proxy through which its clients come. Dropped, it is killed.
#[derive(Debug)]
pub struct OwnBroker {
    /// For who wants to break the network.
    pub proxy: Proxy,
    release: Release,
    directory: tempfile::TempDir,
    ports: [u16; 3],
    settings: String,
    epmd: Child,
    process: Option<Child>,
}

impl OwnBroker {
    /// For a test, one of this release and with these lines of `rabbitmq.conf`; `None` when the test is skipped.
    ///
    /// # Errors
    /// When it does not start.
    pub async fn for_test(test: &str, release: Release, settings: &str) -> Result<Option<Self>> {
        if address_or_skip(Service::RabbitMq, test).is_none() {
            return Ok(None);
        }
        let broker = Self::start_release(release, settings).await?;
        if broker.is_none() {
            skip(test, release, NONE_OF_ITS_OWN);
        }
        Ok(broker)
    }

    /// Starts one and waits until it answers; `None` where its programs are not.
    ///
    /// # Errors
    /// When it does not start.
    pub async fn start() -> Result<Option<Self>> {
        Self::start_with("").await
    }

    /// The same with these lines of `rabbitmq.conf`, as `consumer_timeout = 60000`.
    ///
    /// # Errors
    /// When it does not start.
    pub async fn start_with(settings: &str) -> Result<Option<Self>> {
        Self::start_release(Release::default(), settings).await
    }

    async fn start_release(release: Release, settings: &str) -> Result<Option<Self>> {
        if !release.is_here() {
            return Ok(None);
        }
        let directory = einmal_services::server_folder()?;
        let ports = [free_port()?, free_port()?, free_port()?];
        let [port, distribution, epmd_port] = ports;
        let node = Node { release, dir: directory.path(), port, distribution, epmd: epmd_port };
        let epmd = with_log_file(&mut node.epmd(), &directory)?.spawn().context("epmd")?;
        let proxy = Proxy::start(format!("127.0.0.1:{port}")).await?;
        let settings = settings.to_owned();
        let mut broker = Self { proxy, release, directory, ports, settings, epmd, process: None };
        until("epmd", || Ok(TcpStream::connect((Ipv4Addr::LOCALHOST, epmd_port)).is_ok())).await?;
        broker.run().await?;
        Ok(Some(broker))
    }

    fn node(&self) -> Node<'_> {
        let [port, distribution, epmd] = self.ports;
        Node { release: self.release, dir: self.directory.path(), port, distribution, epmd }
    }

    /// The address for clients, through the proxy.
    #[must_use]
    pub fn address(&self) -> String {
        Service::RabbitMq.address_at("127.0.0.1", self.proxy.address().port())
    }

    /// The address of the broker itself, for who must not be disturbed by what the proxy does.
    #[must_use]
    pub fn direct(&self) -> String {
        self.node().address()
    }

    /// Starts the process again, on the same data, and waits until it answers.
    ///
    /// # Errors
    /// When it does not.
    pub async fn run(&mut self) -> Result<()> {
        let mut command = self.node().server(&self.settings)?;
        let process =
            self.process.insert(with_log_file(&mut command, &self.directory)?.spawn().context("rabbitmq")?);
        let address = Service::RabbitMq.address_at("127.0.0.1", self.ports[0]);
        loop {
            let probed = address.clone();
            // It waits for its answer, and must not hold up what else this runtime does.
            let response = tokio::task::spawn_blocking(move || probe::ask(Service::RabbitMq, &probed)).await?;
            if response.is_ok() {
                return Ok(());
            }
            if let Some(status) = process.try_wait()? {
                let log = fs::read_to_string(self.directory.path().join("log.txt"))?;
                let end = log.len().saturating_sub(2_000);
                anyhow::bail!("the broker ended, {status}: {}", log.get(end..).unwrap_or_default());
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Lets `rabbitmqctl` tell it something, as `["set_vm_memory_high_watermark", "absolute", "1MB"]`. Hands out what
    /// it answers.
    ///
    /// # Errors
    /// When it refuses.
    pub async fn control(&self, arguments: &[&str]) -> Result<String> {
        let mut command = self.node().command("rabbitmqctl");
        command.args(arguments).stdin(Stdio::null());
        let output = tokio::task::spawn_blocking(move || command.output()).await??;
        ensure!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Sends its process a signal.
    ///
    /// # Errors
    /// When it is gone.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        let id = self.process.as_ref().context("it does not run")?.id();
        let id = Pid::from_raw(i32::try_from(id)?).context("no process id")?;
        Ok(kill_process(id, signal)?)
    }

    /// Waits for the end of its process.
    ///
    /// # Errors
    /// When there is none.
    pub fn wait(&mut self) -> Result<()> {
        self.process.take().context("it does not run")?.wait()?;
        Ok(())
    }
}

fn with_log_file<'c>(command: &'c mut Command, directory: &tempfile::TempDir) -> Result<&'c mut Command> {
    let log = File::options().create(true).append(true).open(directory.path().join("log.txt"))?;
    command.current_dir(directory.path()).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
    Ok(command)
}

impl Drop for OwnBroker {
    fn drop(&mut self) {
        // The broker first. It can be stopped, and dies of this all the same.
        for process in self.process.iter_mut().chain([&mut self.epmd]) {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}
