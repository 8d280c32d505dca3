//! A dedicated Kafka broker behind a proxy, which a test may pause, kill and restart.
//!
//! It runs from the JARs that `cargo xtask services` downloads, so it is not available if Kafka runs only in Docker.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use einmal_services::free_port;
use einmal_services::images::{KAFKA_SETTINGS, KAFKA_VERSION};
use rdkafka::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rustix::process::{Pid, Signal, kill_process};

use crate::kafka::until;
use crate::kafka_secure::SecureListeners;
use einmal_services::proxy::Proxy;

/// The hint for a test that is skipped because no dedicated broker can be started.
pub const NO_DEDICATED_BROKER: &str = ": a dedicated broker needs `cargo xtask services up --from programs`";

/// A broker, and the proxy through which clients connect to it. Dropping it kills the broker.
#[derive(Debug)]
pub struct DedicatedBroker {
    /// The proxy. The broker advertises the proxy's address, so all clients connect through it.
    pub proxy: Proxy,
    classpath: String,
    directory: tempfile::TempDir,
    process: Option<Child>,
}

fn classpath() -> Option<String> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/services");
    let text = fs::read_to_string(root.join(format!("kafka-{KAFKA_VERSION}/classpath"))).ok()?;
    std::env::split_paths(text.trim()).all(|jar| jar.is_file()).then(|| text.trim().to_owned())
}

impl DedicatedBroker {
    /// Starts a broker, and waits until it is ready. Returns `None` if the JARs are missing.
    ///
    /// # Errors
    /// If the broker does not start.
    pub async fn start() -> Result<Option<Self>> {
        Self::start_with(None).await
    }

    /// Starts a broker with additional TLS and SASL listeners, which bypass the proxy.
    ///
    /// # Errors
    /// If the broker does not start.
    pub async fn start_with(secure: Option<&SecureListeners>) -> Result<Option<Self>> {
        Self::start_as(secure, &[]).await
    }

    /// Starts a broker that enforces ACLs. Everyone has full access to a topic or group until it gets an
    /// [ACL](crate::kafka_acls::Resource).
    ///
    /// # Errors
    /// If the broker does not start.
    pub async fn start_with_acls() -> Result<Option<Self>> {
        let class = "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer";
        Self::start_as(None, &[class, "allow.everyone.if.no.acl.found=true"]).await
    }

    /// Starts a cluster whose brokers have the IDs 1, 2 and 3, and are also its controllers. Returns `None` if the JARs
    /// are missing.
    ///
    /// # Errors
    /// If a broker does not start.
    pub async fn start_cluster() -> Result<Option<Vec<Self>>> {
        let controllers = [(1, free_port()?), (2, free_port()?), (3, free_port()?)];
        let replicated = ["offsets.topic.replication.factor=3", "min.insync.replicas=2"];
        let mut brokers = Vec::new();
        for node in controllers {
            let Some(mut broker) = Self::format(node, &controllers, None, &replicated).await? else {
                return Ok(None);
            };
            // No broker responds until a majority of the controllers is running.
            broker.spawn()?;
            brokers.push(broker);
        }
        for broker in &mut brokers {
            broker.until_ready().await?;
        }
        Ok(Some(brokers))
    }

    async fn start_as(secure: Option<&SecureListeners>, more_lines: &[&str]) -> Result<Option<Self>> {
        let node = (1, free_port()?);
        let Some(mut broker) = Self::format(node, &[node], secure, more_lines).await? else {
            return Ok(None);
        };
        broker.run().await?;
        Ok(Some(broker))
    }

    /// Writes a node's settings, and formats its storage. A node is given as its ID and its controller port.
    async fn format(
        (id, controller): (u8, u16),
        controllers: &[(u8, u16)],
        secure: Option<&SecureListeners>,
        more_lines: &[&str],
    ) -> Result<Option<Self>> {
        let Some(classpath) = classpath() else { return Ok(None) };
        let directory = einmal_services::server_folder()?;
        let port = free_port()?;
        let voters: Vec<_> = controllers.iter().map(|(id, port)| format!("{id}@127.0.0.1:{port}")).collect();
        let proxy = Proxy::start(format!("127.0.0.1:{port}")).await?;
        let extra_listeners = secure.map(SecureListeners::listeners).unwrap_or_default();
        let protocols = secure.map_or("", |_| SecureListeners::PROTOCOLS);
        let mut lines = vec![
            format!("node.id={id}"),
            "process.roles=broker,controller".to_owned(),
            format!(
                "listeners=PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:{controller}{extra_listeners}"
            ),
            format!("advertised.listeners=PLAINTEXT://{}{extra_listeners}", proxy.address()),
            "controller.listener.names=CONTROLLER".to_owned(),
            format!("listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT{protocols}"),
            format!("controller.quorum.voters={}", voters.join(",")),
            format!("log.dirs={}", directory.path().join("data").display()),
        ];
        lines.extend(KAFKA_SETTINGS.iter().map(|(name, value)| format!("{name}={value}")));
        lines.extend(secure.map(SecureListeners::lines).into_iter().flatten());
        lines.extend(more_lines.iter().map(|line| (*line).to_owned()));
        let broker = Self { proxy, classpath, directory, process: None };
        fs::write(broker.settings(), lines.join("\n"))?;
        let formatted = broker
            .java("kafka.tools.StorageTool")?
            .args(["format", "--cluster-id", "ZWlubWFsLXRlc3RzLTAwMQ", "--config"])
            .arg(broker.settings())
            .args(secure.map(SecureListeners::user).into_iter().flatten())
            .status()?;
        ensure!(formatted.success(), "could not format the broker's storage");
        Ok(Some(broker))
    }

    /// Flips a bit in the record batch that contains `offset` in partition 0 of `topic`. The broker must not be
    /// running.
    ///
    /// # Errors
    /// If the first log segment has no such batch.
    pub fn damage(&self, topic: &str, offset: u64) -> Result<()> {
        ensure!(self.process.is_none(), "the broker must be stopped first");
        let segment = self.directory.path().join(format!("data/{topic}-0/00000000000000000000.log"));
        let mut bytes = fs::read(&segment)?;
        // A batch starts with its base offset (8 bytes) and its length (4 bytes). The 4 bytes at position 23 are the
        // difference between its last offset and its base offset.
        let number = |bytes: &[u8], from: usize, len: usize| {
            let field = bytes.get(from..from + len).context("no such batch")?;
            anyhow::Ok(field.iter().fold(0_u64, |number, byte| number << 8 | u64::from(*byte)))
        };
        let mut position = 0;
        loop {
            let (first, len) = (number(&bytes, position, 8)?, number(&bytes, position + 8, 4)?);
            let (last, next) =
                (first + number(&bytes, position + 23, 4)?, position + 12 + usize::try_from(len)?);
            if last >= offset {
                // This byte belongs to the batch's last record.
                *bytes.get_mut(next - 2).context("no such batch")? ^= 1;
                return Ok(fs::write(&segment, bytes)?);
            }
            position = next;
        }
    }

    /// Stops the broker, replaces `old` with `new` in its settings, and starts it again.
    ///
    /// # Errors
    /// If the broker does not start.
    pub async fn restart_with(&mut self, old: &str, new: &str) -> Result<()> {
        self.signal(Signal::TERM)?;
        self.wait()?;
        fs::write(self.settings(), fs::read_to_string(self.settings())?.replace(old, new))?;
        self.run().await
    }

    fn settings(&self) -> PathBuf {
        self.directory.path().join("server.properties")
    }

    fn java(&self, class: &str) -> Result<Command> {
        let log = File::options().create(true).append(true).open(self.directory.path().join("log"))?;
        let mut command = Command::new("java");
        command
            .args(["-Xms64m", "-Xmx256m", "-XX:+UseSerialGC", "-XX:-UsePerfData"])
            .args(einmal_services::SHORT_LIVED_JVM_OPTIONS);
        command.args(["-cp", &self.classpath, class]).current_dir(self.directory.path());
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        Ok(command)
    }

    /// Starts the broker process on its existing data, and waits until it is ready.
    ///
    /// # Errors
    /// If the broker exits, or does not respond in time.
    pub async fn run(&mut self) -> Result<()> {
        self.spawn()?;
        self.until_ready().await
    }

    fn spawn(&mut self) -> Result<()> {
        self.process = Some(self.java("kafka.Kafka")?.arg(self.settings()).spawn().context("java")?);
        Ok(())
    }

    async fn until_ready(&mut self) -> Result<()> {
        let process = self.process.as_mut().context("the broker is not running")?;
        let mut client = ClientConfig::new();
        let consumer: BaseConsumer =
            client.set("bootstrap.servers", self.proxy.address().to_string()).create()?;
        until("the broker to respond", || {
            ensure!(process.try_wait()?.is_none(), "the broker exited");
            Ok(consumer.fetch_metadata(None, std::time::Duration::from_secs(1)).is_ok())
        })
        .await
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

impl Drop for DedicatedBroker {
    fn drop(&mut self) {
        if let Some(mut process) = self.process.take() {
            // SIGKILL also works on a stopped process.
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}
