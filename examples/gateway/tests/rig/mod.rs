//! The gateway's process, its sensors and its uplink, for the test and the benchmark.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::Path;
use std::process::{Child, Command};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fs, thread};

use einmal_services::mosquitto::Server;
use einmal_services::{faketime, wait};
use rumqttc::{AsyncClient, Event, EventLoop, MqttOptions, NetworkOptions, Packet, QoS};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::NamedTempFile;

pub(crate) const PROGRAM: &str = env!("CARGO_BIN_EXE_einmal-gateway");
pub(crate) const SENSORS: usize = 20;
pub(crate) const TIMEOUT: Duration = Duration::from_secs(180);

/// Starts a broker that drops nothing, so that any loss is the gateway's.
pub(crate) fn broker(program: &Path) -> Server {
    Server::start(program, "max_queued_messages 0\nlog_type information\nlog_type subscribe").unwrap()
}

/// Returns the size of a reading's padding.
pub(crate) fn reading_bytes(default: usize) -> usize {
    std::env::var("READING_BYTES").map_or(default, |bytes| bytes.parse().unwrap())
}

/// Publishes readings from all sensors concurrently. A reading's number is also its ID and its value.
pub(crate) fn publish(broker: &Server, numbers: Range<usize>, bytes: usize) {
    let raw = &"x".repeat(bytes);
    thread::scope(|scope| {
        for sensor in 0..SENSORS {
            let own = numbers.clone().filter(move |number| number % SENSORS == sensor);
            let own =
                own.map(move |n| format!(r#"{{"id":"{n}","sensor":"{sensor}","value":{n},"raw":"{raw}"}}"#));
            scope.spawn(move || broker.publish(&format!("sensors/{sensor}"), own, &[]).unwrap());
        }
    });
}

/// Connects a bare client that has subscribed to `filter`.
pub(crate) async fn client(broker: &Server, id: &str, filter: &str) -> (AsyncClient, EventLoop) {
    let (mut options, mut network) =
        (MqttOptions::new(id, ("127.0.0.1", broker.port)), NetworkOptions::new());
    network.set_tcp_nodelay(true);
    options.set_network_options(network).set_max_packet_size(Some(1 << 20)).set_receive_maximum(Some(256));
    let (client, mut events) = AsyncClient::builder(options).capacity(256).build();
    client.subscribe(filter, QoS::AtLeastOnce).await.unwrap();
    while !matches!(Box::pin(events.poll()).await.unwrap(), Event::Incoming(Packet::SubAck(_))) {}
    (client, events)
}

/// The receiver behind the uplink, which deduplicates by message ID.
#[derive(Clone, Default)]
pub(crate) struct Receiver(Arc<Mutex<Vec<usize>>>);

impl Receiver {
    pub(crate) async fn start(broker: &Server) -> Self {
        let (client, mut events) = Box::pin(client(broker, "receiver", "readings")).await;
        let (receiver, mut seen) = (Self::default(), BTreeSet::new());
        let numbers = Arc::clone(&receiver.0);
        tokio::spawn(async move {
            let _client = client;
            while let Ok(event) = Box::pin(events.poll()).await {
                let Event::Incoming(Packet::Publish(message)) = event else { continue };
                let number = message.payload.split(|byte| *byte == b'"').nth(3).unwrap();
                let number: usize = str::from_utf8(number).unwrap().parse().unwrap();
                let mut properties = message.properties.into_iter().flat_map(|all| all.user_properties);
                let id = properties.find(|(name, _)| name == "message-id");
                if id.is_none_or(|id| seen.insert(id)) {
                    numbers.lock().unwrap().push(number);
                }
            }
        });
        receiver
    }

    /// Returns the readings' numbers in order of arrival.
    pub(crate) fn numbers(&self) -> Vec<usize> {
        self.0.lock().unwrap().clone()
    }
}

/// A running gateway. Dropping it kills the process, and prints its peak memory.
pub(crate) struct Gateway {
    child: Child,
    log: NamedTempFile,
}

impl Gateway {
    /// Starts the gateway in `directory`. `clock` is its date, in libfaketime's format.
    pub(crate) fn start(directory: &Path, sensors: &Server, uplink: &str, clock: Option<&str>) -> Self {
        Self::start_with(directory, sensors, uplink, |command| {
            if let Some(clock) = clock {
                command.env("LD_PRELOAD", faketime::library().unwrap());
                command.env("FAKETIME", clock).env("DONT_FAKE_MONOTONIC", "1");
            }
        })
    }

    /// Starts the gateway in `directory`, after `configure` has added its variables.
    pub(crate) fn start_with(
        directory: &Path,
        sensors: &Server,
        uplink: &str,
        configure: impl FnOnce(&mut Command),
    ) -> Self {
        Self::start_program(Command::new(PROGRAM), directory, sensors, uplink, configure)
    }

    /// Starts another build of the gateway.
    pub(crate) fn start_program(
        mut command: Command,
        directory: &Path,
        sensors: &Server,
        uplink: &str,
        configure: impl FnOnce(&mut Command),
    ) -> Self {
        let log = NamedTempFile::new().unwrap();
        configure(command.env_clear().env("MQTT_URL", sensors.address()).env("UPLINK_URL", uplink));
        Self { child: command.current_dir(directory).stderr(log.reopen().unwrap()).spawn().unwrap(), log }
    }

    /// Waits for a condition, which is given the gateway's log. The gateway must not exit meanwhile.
    #[track_caller]
    pub(crate) fn until(&mut self, description: &str, mut condition: impl FnMut(&str) -> bool) {
        wait::until_blocking(description, TIMEOUT, || {
            assert_eq!(self.child.try_wait().unwrap(), None, "the gateway exited before {description}");
            condition(&fs::read_to_string(self.log.path()).unwrap())
        });
    }

    /// Shuts the gateway down with SIGTERM.
    pub(crate) fn stop(mut self) {
        self.print_memory();
        kill_process(Pid::from_child(&self.child), Signal::TERM).unwrap();
        wait::until_blocking("the shutdown", TIMEOUT, || self.child.try_wait().unwrap().is_some());
        assert!(self.child.wait().unwrap().success());
    }

    fn print_memory(&self) {
        let status = fs::read_to_string(format!("/proc/{}/status", self.child.id())).unwrap_or_default();
        let field = |name| status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
        if let Some((peak, code)) = field("VmHWM:").zip(field("RssFile:")) {
            println!("peak memory: {peak}, including {code} of code");
        }
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        self.print_memory();
        let _ = (self.child.kill(), self.child.wait());
        faketime::clean_up(&self.child);
        if thread::panicking() || std::env::var_os("SHOW_LOGS").is_some() {
            println!("{}", fs::read_to_string(self.log.path()).unwrap_or_default());
        }
    }
}
