//! A proxy for a single Kafka broker that loses or delays the responses to chosen requests.
//!
//! It replaces the broker's advertised address with its own, so it also works with the shared broker.

use std::collections::HashMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context, Result};
use rdkafka::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::types::RDKafkaApiKey as Api;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};

use crate::kafka::{PATIENCE, Topic};

/// What happens to the responses, by API key.
#[derive(Clone, Debug, Default)]
struct Rules {
    lose: Vec<i16>,
    delay: Vec<i16>,
}

#[derive(Debug)]
struct Shared {
    host: String,
    broker_port: u16,
    own_port: u16,
    rules: watch::Sender<Rules>,
    lost: AtomicUsize,
}

/// The proxy. Dropping it closes its connections.
#[derive(Debug)]
pub struct KafkaProxy {
    shared: Arc<Shared>,
    task: JoinHandle<()>,
}

impl KafkaProxy {
    /// Starts a proxy for the broker of `topic` on a free loopback port.
    ///
    /// # Errors
    /// When the broker does not respond, or there is no free port.
    pub async fn start(topic: &Topic) -> Result<Self> {
        let client: BaseConsumer = topic.client().create()?;
        let metadata = client.fetch_metadata(Some(&topic.name), PATIENCE)?;
        let broker = metadata.brokers().first().context("no broker")?;
        let (host, broker_port) = (broker.host().to_owned(), u16::try_from(broker.port())?);
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let (own_port, rules, lost) = (listener.local_addr()?.port(), watch::Sender::default(), 0.into());
        let shared = Arc::new(Shared { host, broker_port, own_port, rules, lost });
        Ok(Self { shared: shared.clone(), task: tokio::spawn(accept(listener, shared)) })
    }

    /// The settings of a member of the topic's group that connects through this proxy. It refreshes its metadata at
    /// librdkafka's default interval of five minutes.
    #[must_use]
    pub fn member(&self, topic: &Topic) -> ClientConfig {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, self.shared.own_port));
        let mut client = topic.member();
        client.set("bootstrap.servers", address.to_string()).set("broker.address.family", "v4");
        client.set("statistics.interval.ms", "300").remove("topic.metadata.refresh.interval.ms");
        client
    }

    /// Discards the responses to these requests, and leaves the connections open. Replaces the previous rule.
    pub fn lose(&self, apis: &[Api]) {
        self.shared.rules.send_replace(Rules { lose: keys(apis), ..Rules::default() });
    }

    /// Delays the responses to these requests, and all later ones on their connection. Replaces the previous rule.
    pub fn delay(&self, apis: &[Api]) {
        self.shared.rules.send_replace(Rules { delay: keys(apis), ..Rules::default() });
    }

    /// Forwards all responses again, including the delayed ones.
    pub fn resume(&self) {
        self.shared.rules.send_replace(Rules::default());
    }

    /// The number of discarded responses.
    #[must_use]
    pub fn lost(&self) -> usize {
        self.shared.lost.load(Ordering::SeqCst)
    }
}

impl Drop for KafkaProxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

fn keys(apis: &[Api]) -> Vec<i16> {
    apis.iter().map(|api| *api as i16).collect()
}

async fn accept(listener: TcpListener, shared: Arc<Shared>) {
    let mut connections = JoinSet::new();
    while let Ok((client, _)) = listener.accept().await {
        connections.spawn(forward(client, shared.clone()));
    }
}

async fn forward(client: TcpStream, shared: Arc<Shared>) -> Result<()> {
    let broker = TcpStream::connect((shared.host.as_str(), shared.broker_port)).await?;
    let _ = (client.set_nodelay(true), broker.set_nodelay(true));
    let ((mut from_client, mut to_client), (mut from_broker, mut to_broker)) =
        (client.into_split(), broker.into_split());
    // A response carries only the correlation ID of its request.
    let apis = Mutex::new(HashMap::new());
    let apis = || apis.lock().unwrap_or_else(PoisonError::into_inner);
    let requests = async {
        loop {
            let frame = read(&mut from_client).await?;
            apis().insert(field::<4>(&frame, 4)?, i16::from_be_bytes(field(&frame, 0)?));
            write(&mut to_broker, &frame).await?;
        }
    };
    let responses = async {
        loop {
            let mut frame = read(&mut from_broker).await?;
            let api = apis().remove(&field::<4>(&frame, 0)?).context("a response without a request")?;
            shared.rules.subscribe().wait_for(|rules| !rules.delay.contains(&api)).await?;
            if shared.rules.borrow().lose.contains(&api) {
                shared.lost.fetch_add(1, Ordering::SeqCst);
                continue;
            }
            if keys(&[Api::Metadata, Api::FindCoordinator]).contains(&api) {
                shared.advertise_proxy(&mut frame);
            }
            write(&mut to_client, &frame).await?;
        }
    };
    tokio::select! {
        ended = requests => ended,
        ended = responses => ended,
    }
}

impl Shared {
    /// In every version of these responses, the port follows the host name as a 32-bit integer.
    fn advertise_proxy(&self, frame: &mut [u8]) {
        let address = |port: u16| [self.host.as_bytes(), &i32::from(port).to_be_bytes()].concat();
        let (broker, proxy) = (address(self.broker_port), address(self.own_port));
        for start in 0..frame.len() {
            if let Some(bytes) = frame.get_mut(start..start + broker.len()).filter(|bytes| **bytes == *broker)
            {
                bytes.copy_from_slice(&proxy);
            }
        }
    }
}

fn field<const N: usize>(frame: &[u8], start: usize) -> Result<[u8; N]> {
    Ok(frame.get(start..start + N).context("the frame is too short")?.try_into()?)
}

async fn read(from: &mut OwnedReadHalf) -> Result<Vec<u8>> {
    let mut frame = vec![0; usize::try_from(from.read_u32().await?)?];
    from.read_exact(&mut frame).await?;
    Ok(frame)
}

async fn write(to: &mut OwnedWriteHalf, frame: &[u8]) -> Result<()> {
    Ok(to.write_all(&[&u32::try_from(frame.len())?.to_be_bytes(), frame].concat()).await?)
}
