//! A proxy for a single Kafka broker that loses or delays the responses to chosen requests.
//!
//! It replaces the broker's advertised address with its own, so it also works with the shared broker.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use anyhow::{Context, Result};
use einmal_services::proxy::{Action, Direction, Hook, Proxy};
use rdkafka::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::types::RDKafkaApiKey as Api;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;

use crate::kafka::{Topic, WAIT_TIMEOUT};

/// The API key of `ConsumerGroupHeartbeat`, which rdkafka does not list.
const CONSUMER_GROUP_HEARTBEAT: i16 = 68;

/// The API keys of the requests whose responses are lost or delayed.
#[derive(Clone, Debug, Default)]
struct Rules {
    lose: Vec<i16>,
    delay: Vec<i16>,
    /// The error code for the heartbeats of the consumer protocol.
    heartbeat_error: Option<i16>,
    /// The error code for requests for committed offsets.
    offset_fetch_error: Option<i16>,
    hides_broker: bool,
    /// The host and port to advertise instead of the proxy's.
    advertised: Option<(String, u16)>,
    /// The port of a second broker in the metadata.
    added_broker: Option<u16>,
    loses_topic_metadata: bool,
    spares_members: bool,
    hides_topic_ids: bool,
}

/// The state that all connections of one proxy share.
#[derive(Debug)]
struct ProxyState {
    broker_host: String,
    broker_port: u16,
    rules: watch::Sender<Rules>,
    lost: AtomicUsize,
    first_join: OnceLock<Vec<u8>>,
}

/// A running proxy. Dropping it closes its connections.
#[derive(Debug)]
pub struct KafkaProxy {
    state: Arc<ProxyState>,
    proxy: Proxy,
}

impl KafkaProxy {
    /// Starts a proxy for the broker of `topic` on a free loopback port.
    ///
    /// # Errors
    /// If the broker does not respond, or there is no free port.
    pub async fn start(topic: &Topic) -> Result<Self> {
        let client: BaseConsumer = topic.client().create()?;
        let metadata = client.fetch_metadata(Some(&topic.name), WAIT_TIMEOUT)?;
        let broker = metadata.brokers().first().context("the metadata lists no broker")?;
        let (broker_host, broker_port) = (broker.host().to_owned(), u16::try_from(broker.port())?);
        let upstream = format!("{broker_host}:{broker_port}");
        let state = Arc::new(ProxyState {
            broker_host,
            broker_port,
            rules: watch::Sender::default(),
            lost: 0.into(),
            first_join: OnceLock::new(),
        });
        let hook_state = Arc::clone(&state);
        let new_hook = move |address: SocketAddr| KafkaHook {
            state: Arc::clone(&hook_state),
            proxy_port: address.port(),
            requests: Mutex::default(),
            is_member: AtomicBool::new(false),
        };
        Ok(Self { state, proxy: Proxy::start_with_hook(upstream, new_hook).await? })
    }

    /// Returns the settings for a member of the topic's group that connects through this proxy. The member refreshes its
    /// metadata at librdkafka's default interval of five minutes.
    #[must_use]
    pub fn member(&self, topic: &Topic) -> ClientConfig {
        let mut client = topic.member();
        client.set("bootstrap.servers", self.proxy.address().to_string()).set("broker.address.family", "v4");
        client.set("statistics.interval.ms", "300").remove("topic.metadata.refresh.interval.ms");
        client
    }

    /// Discards the responses to these requests, and leaves the connections open. Replaces the previous rule.
    pub fn lose(&self, apis: &[Api]) {
        self.state.rules.send_replace(Rules { lose: api_keys(apis), ..Rules::default() });
    }

    /// Delays the responses to these requests, and all later ones on their connection. Replaces the previous rule.
    pub fn delay(&self, apis: &[Api]) {
        self.state.rules.send_replace(Rules { delay: api_keys(apis), ..Rules::default() });
    }

    /// Like [`delay`](Self::delay), for the heartbeats of the consumer protocol.
    pub fn delay_consumer_heartbeats(&self) {
        self.state.rules.send_replace(Rules { delay: vec![CONSUMER_GROUP_HEARTBEAT], ..Rules::default() });
    }

    /// Puts this error code into the responses to heartbeats of the consumer protocol. Replaces the previous rule.
    pub fn fail_consumer_heartbeats(&self, code: i16) {
        self.state.rules.send_replace(Rules { heartbeat_error: Some(code), ..Rules::default() });
    }

    /// Responds to requests for committed offsets with this error code. Replaces the previous rule.
    pub fn fail_offset_fetches(&self, code: i16) {
        self.state.rules.send_replace(Rules { offset_fetch_error: Some(code), ..Rules::default() });
    }

    /// Lists no broker in the metadata, like the last broker of a cluster while it shuts down. Replaces the previous
    /// rule.
    pub fn hide_broker(&self) {
        self.state.rules.send_replace(Rules { hides_broker: true, ..Rules::default() });
    }

    /// Advertises the broker at this address. Replaces the previous rule.
    pub fn advertise(&self, host: &str, port: u16) {
        self.state
            .rules
            .send_replace(Rules { advertised: Some((host.to_owned(), port)), ..Rules::default() });
    }

    /// Lists a second broker, at this port of the same host, before the real one. Replaces the previous rule.
    pub fn add_broker(&self, port: u16) {
        self.state.rules.send_replace(Rules { added_broker: Some(port), ..Rules::default() });
    }

    /// Offers new connections only the versions of requests that have no topic IDs, as Event Hubs does. Replaces the
    /// previous rule.
    pub fn hide_topic_ids(&self) {
        self.state.rules.send_replace(Rules { hides_topic_ids: true, ..Rules::default() });
    }

    /// Also discards the metadata that lists any topic.
    pub fn lose_topic_metadata(&self) {
        self.state.rules.send_modify(|rules| rules.loses_topic_metadata = true);
    }

    /// Returns the number of connections that the proxy has accepted.
    #[must_use]
    pub fn connections(&self) -> u64 {
        self.proxy.accepted()
    }

    /// Exempts the connections on which a client has joined its group from the current rule.
    pub fn spare_members(&self) {
        self.state.rules.send_modify(|rules| rules.spares_members = true);
    }

    /// Closes all open connections.
    pub fn cut(&self) {
        self.proxy.cut();
    }

    /// Sends the first `JoinGroup` request again, as if the network had delayed it, and waits for the response.
    ///
    /// # Errors
    /// If there was no such request, or the broker does not respond.
    pub async fn replay_first_join(&self) -> Result<()> {
        let mut connection = TcpStream::connect(self.proxy.address()).await?;
        connection.write_all(self.state.first_join.get().context("no member has joined")?).await?;
        tokio::time::timeout(WAIT_TIMEOUT, connection.read_u32()).await??;
        Ok(())
    }

    /// Forwards all responses again, including the delayed ones.
    pub fn resume(&self) {
        self.state.rules.send_replace(Rules::default());
    }

    /// Returns the number of responses that were discarded, that refused offsets, or from which the broker was removed.
    #[must_use]
    pub fn lost(&self) -> usize {
        self.state.lost.load(Ordering::SeqCst)
    }
}

fn api_keys(apis: &[Api]) -> Vec<i16> {
    apis.iter().map(|api| *api as i16).collect()
}

/// Applies the rules to one connection.
struct KafkaHook {
    state: Arc<ProxyState>,
    proxy_port: u16,
    /// The API key of each request in flight, by correlation ID. A response carries only the correlation ID.
    requests: Mutex<HashMap<[u8; 4], i16>>,
    is_member: AtomicBool,
}

impl Hook for KafkaHook {
    fn frame_len(&self, _: Direction, buffer: &[u8]) -> Option<usize> {
        Some(4 + usize::try_from(u32::from_be_bytes(field(buffer, 0)?)).ok()?)
    }

    async fn on_frame(&self, direction: Direction, frame: &mut Vec<u8>) -> Action {
        let action = match direction {
            Direction::ToBroker => self.on_request(frame),
            Direction::ToClient => self.on_response(frame).await,
        };
        // The frame is too short, or it is a response without a request.
        action.unwrap_or(Action::Close)
    }
}

impl KafkaHook {
    fn requests(&self) -> MutexGuard<'_, HashMap<[u8; 4], i16>> {
        self.requests.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a request, which starts with its length, API key, API version and correlation ID.
    fn on_request(&self, frame: &[u8]) -> Option<Action> {
        if field(frame, 4)? == (Api::JoinGroup as i16).to_be_bytes() {
            self.state.first_join.get_or_init(|| frame.to_vec());
        }
        let api = i16::from_be_bytes(field(frame, 4)?);
        let joins = [Api::JoinGroup as i16, CONSUMER_GROUP_HEARTBEAT].contains(&api);
        self.is_member.fetch_or(joins, Ordering::SeqCst);
        self.requests().insert(field(frame, 8)?, api);
        Some(Action::Forward)
    }

    /// Applies the rules to a response, which starts with its length and correlation ID.
    async fn on_response(&self, frame: &mut Vec<u8>) -> Option<Action> {
        let api = self.requests().remove(&field::<4>(frame, 4)?)?;
        if self.state.rules.borrow().spares_members && self.is_member.load(Ordering::SeqCst) {
            return self.forward(api, frame);
        }
        self.state.rules.subscribe().wait_for(|rules| !rules.delay.contains(&api)).await.ok()?;
        if self.state.rules.borrow().lose.contains(&api) {
            self.state.lost.fetch_add(1, Ordering::SeqCst);
            return Some(Action::Discard);
        }
        if let Some(code) =
            self.state.rules.borrow().heartbeat_error.filter(|_| api == CONSUMER_GROUP_HEARTBEAT)
        {
            // The code follows the header's tagged fields and the throttle time.
            frame.get_mut(13..15)?.copy_from_slice(&code.to_be_bytes());
        }
        if let Some(code) =
            self.state.rules.borrow().offset_fetch_error.filter(|_| api == Api::OffsetFetch as i16)
        {
            // The group's name, which must be short, is followed by no topics, the code, and two empty lists of tags.
            frame.truncate(14 + usize::from(*frame.get(14)?));
            let [high, low] = code.to_be_bytes();
            frame.extend([1, high, low, 0, 0]);
            self.state.lost.fetch_add(1, Ordering::SeqCst);
        }
        if api == Api::Metadata as i16 && self.state.rules.borrow().hides_broker {
            // The list follows the throttle time. Its entry has an ID, the host, a port, no rack and no tags.
            let rest = frame.get(14 + 4 + 1 + self.state.broker_host.len() + 4 + 2..)?;
            *frame = [frame.get(..13)?, &[1], rest].concat();
            self.state.lost.fetch_add(1, Ordering::SeqCst);
        }
        if api == Api::Metadata as i16 && self.state.rules.borrow().loses_topic_metadata {
            // The broker is followed by the cluster's ID, the controller's ID and the list of topics.
            let cluster_id = 14 + 4 + 1 + self.state.broker_host.len() + 4 + 2;
            if *frame.get(cluster_id + usize::from(*frame.get(cluster_id)?) + 4)? != 1 {
                return Some(Action::Discard);
            }
        }
        if let Some(port) = self.state.rules.borrow().added_broker.filter(|_| api == Api::Metadata as i16) {
            // The list's length is stored plus one. The entry has a new ID, and the host of the real broker.
            let host = frame.get(18..19 + self.state.broker_host.len())?;
            let list = [&[3, 0, 0, 0, 99], host, &i32::from(port).to_be_bytes(), &[0, 0]].concat();
            frame.splice(13..14, list);
        }
        if api == Api::ApiVersion as i16 && self.state.rules.borrow().hides_topic_ids {
            limit_to_versions_without_topic_ids(frame)?;
        }
        self.forward(api, frame)
    }

    fn forward(&self, api: i16, frame: &mut Vec<u8>) -> Option<Action> {
        if api_keys(&[Api::Metadata, Api::FindCoordinator]).contains(&api) {
            self.replace_address(frame)?;
        }
        let len = u32::try_from(frame.len() - 4).ok()?;
        frame.get_mut(..4)?.copy_from_slice(&len.to_be_bytes());
        Some(Action::Forward)
    }

    /// Replaces the broker's address with the proxy's, or with that of the rule. In every version of these responses, a
    /// short host name follows the last byte of its length, and precedes the port, which is a 32-bit integer.
    fn replace_address(&self, frame: &mut Vec<u8>) -> Option<()> {
        let ProxyState { broker_host, broker_port, rules, .. } = &*self.state;
        let advertised = rules.borrow().advertised.clone();
        let (host, port) = advertised.unwrap_or_else(|| (broker_host.clone(), self.proxy_port));
        let address = |host: &str, port: u16| [host.as_bytes(), &i32::from(port).to_be_bytes()].concat();
        let broker = address(broker_host, *broker_port);
        while let Some(start) = frame.windows(broker.len()).position(|bytes| bytes == broker) {
            let length = frame.get_mut(start.checked_sub(1)?)?;
            *length =
                u8::try_from((usize::from(*length) + host.len()).checked_sub(broker_host.len())?).ok()?;
            frame.splice(start..start + broker.len(), address(&host, port));
        }
        Some(())
    }
}

/// The error code of an `ApiVersions` response is followed by the list's length plus one. Each entry has the API key,
/// the lowest and the highest version, and no tags.
fn limit_to_versions_without_topic_ids(frame: &mut [u8]) -> Option<()> {
    let limits = [(Api::Metadata, 9_i16), (Api::Fetch, 12), (Api::OffsetCommit, 8), (Api::OffsetFetch, 7)];
    let count = usize::from(*frame.get(10)?).saturating_sub(1);
    let (entries, _) = frame.get_mut(11..)?.as_chunks_mut::<7>();
    for [key_high, key_low, _, _, high, low, _] in entries.iter_mut().take(count) {
        let key = i16::from_be_bytes([*key_high, *key_low]);
        if let Some((_, max)) = limits.iter().find(|(api, _)| *api as i16 == key) {
            [*high, *low] = max.to_be_bytes();
        }
    }
    Some(())
}

fn field<const N: usize>(frame: &[u8], offset: usize) -> Option<[u8; N]> {
    frame.get(offset..)?.first_chunk().copied()
}
