//! Checks that a standby takes over a single active consumer's backlog in order, however that consumer's channel ends.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use einmal::worker::PauseSwitch;
use einmal::{Context, Failure, MemoryStore, Policy};
use einmal_amqp::{AmqpConfig, AmqpConfigBuilder, AmqpWorker, Queues};
use einmal_services::proxy::{Action, Direction, Hook, Proxy};
use einmal_services::{Service, Url};
use einmal_tests::amqp::{Queue, properties};
use einmal_tests::running::{Running, WAIT_TIMEOUT};
use futures_util::StreamExt;
use futures_util::future::join_all;
use lapin::Consumer;
use lapin::options::BasicConsumeOptions;
use lapin::types::FieldTable;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::imitations::frame_len;

const PREFETCH: u16 = 10;
const BACKLOG: usize = 50;

/// The class and method IDs at the start of a method frame's payload.
const CHANNEL_CLOSE: [u8; 4] = [0, 20, 0, 40];
const QUEUE_DECLARE_OK: [u8; 4] = [0, 50, 0, 11];
const QUEUE_BIND: [u8; 4] = [0, 50, 0, 20];
const BASIC_QOS: [u8; 4] = [0, 60, 0, 10];
const BASIC_CONSUME_OK: [u8; 4] = [0, 60, 0, 21];
const BASIC_CANCEL: [u8; 4] = [0, 60, 0, 30];
const BASIC_DELIVER: [u8; 4] = [0, 60, 0, 60];

/// The ways in which a channel with a consumer ends, apart from an increase of the prefetch.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Ending {
    Stall,
    WorkerDropped,
    Shutdown,
    ShutdownThatHangs,
    LongPause,
    BindingThatHangs,
    ConsumerMissing,
    UnexpectedTag,
    CancelledByBroker,
}

/// A change that the proxy makes to the traffic.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    DiscardRequests([u8; 4]),
    SilenceConnections,
    ReportNoConsumer,
    SendUnexpectedTag,
    SendCancel,
    SendConsumerTimeout,
}

/// The state that the test shares with all connections through the proxy.
#[derive(Default)]
struct Link {
    fault: Mutex<Option<Fault>>,
    cancels: AtomicUsize,
}

struct Connection {
    link: Arc<Link>,
    /// The channel of this connection's consumer, and its tag with the length prefix.
    consumer: OnceLock<([u8; 2], Vec<u8>)>,
}

fn encode_frame(kind: u8, channel: [u8; 2], parts: &[&[u8]]) -> Vec<u8> {
    let payload = parts.concat();
    let size = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&[kind][..], &channel, &size, &payload, &[0xCE]].concat()
}

impl Connection {
    /// Applies `fault` to the response to a poll of the queue, and returns whether the fault is over.
    fn change_poll(&self, fault: Fault, frame: &mut Vec<u8>) -> bool {
        let Some((channel, tag)) = self.consumer.get() else { return false };
        match fault {
            Fault::DiscardRequests(_) | Fault::SilenceConnections => return false,
            Fault::ReportNoConsumer => {
                let end = frame.len() - 1;
                frame[end - 4..end].fill(0);
                // This may be the response for the dead-letter queue.
                return false;
            }
            Fault::SendUnexpectedTag => {
                frame.extend(encode_frame(
                    1,
                    *channel,
                    &[&BASIC_DELIVER, tag, &999_u64.to_be_bytes(), &[0; 3]],
                ));
                // This is the content header of an empty message without properties.
                frame.extend(encode_frame(2, *channel, &[&[0, 60], &[0; 12]]));
            }
            Fault::SendCancel => frame.extend(encode_frame(1, *channel, &[&BASIC_CANCEL, tag, &[1]])),
            Fault::SendConsumerTimeout => {
                let text = b"delivery acknowledgement timed out. Timeout value used: 1800000 ms";
                let length = [u8::try_from(text.len()).unwrap()];
                let code = 406_u16.to_be_bytes();
                frame.extend(encode_frame(1, *channel, &[&CHANNEL_CLOSE, &code, &length, text, &[0; 4]]));
            }
        }
        true
    }
}

impl Hook for Connection {
    fn frame_len(&self, _: Direction, buffer: &[u8]) -> Option<usize> {
        frame_len(buffer)
    }

    async fn on_frame(&self, _: Direction, frame: &mut Vec<u8>) -> Action {
        let mut fault = self.link.fault.lock().unwrap();
        if *fault == Some(Fault::SilenceConnections) {
            return Action::Silence;
        }
        if frame[0] != 1 {
            return Action::Forward;
        }
        match frame[7..11].try_into().unwrap() {
            method if *fault == Some(Fault::DiscardRequests(method)) => return Action::Discard,
            BASIC_CANCEL => drop(self.link.cancels.fetch_add(1, Ordering::SeqCst)),
            BASIC_CONSUME_OK => {
                let _ = self.consumer.set(([frame[1], frame[2]], frame[11..frame.len() - 1].to_vec()));
            }
            QUEUE_DECLARE_OK => drop(fault.take_if(|fault| self.change_poll(*fault, frame))),
            _ => {}
        }
        Action::Forward
    }
}

/// A quorum queue with a single active consumer, and the proxy through which that consumer connects.
struct Setup {
    queue: Queue,
    proxy: Proxy,
    link: Arc<Link>,
    pause: PauseSwitch,
    /// The handler finishes one message for each permit.
    permits: Arc<Semaphore>,
}

impl Setup {
    async fn new() -> Option<Self> {
        let queue = Queue::for_test("failover", Queues::quorum().single_active_consumer()).await.unwrap()?;
        let url = Url::parse(&queue.address).unwrap();
        let upstream = format!("{}:{}", url.host, url.port.unwrap_or(5672));
        let link = Arc::<Link>::default();
        let shared = Arc::clone(&link);
        let hook = move |_| Connection { link: Arc::clone(&shared), consumer: OnceLock::new() };
        let proxy = Proxy::start_with_hook(upstream, hook).await.unwrap();
        Some(Self { queue, proxy, link, pause: PauseSwitch::default(), permits: Arc::new(Semaphore::new(0)) })
    }

    fn config(&self) -> AmqpConfigBuilder {
        let address = Service::RabbitMq.address_at("127.0.0.1", self.proxy.address().port());
        AmqpConfig::builder(address, &self.queue.name)
            .declare(Queues::quorum().single_active_consumer())
            .prefetch(PREFETCH)
    }

    /// Starts the active consumer.
    async fn start(&self, config: AmqpConfigBuilder, policy: Policy) -> Running<AmqpWorker> {
        let permits = Arc::clone(&self.permits);
        let handler = move |_: Context| {
            let permits = Arc::clone(&permits);
            async move {
                permits.acquire().await.unwrap().forget();
                Ok::<_, Failure>(())
            }
        };
        let builder = self.queue.worker(config).unwrap().strict_partition_order().policy(policy);
        let builder = builder.pause_switch(self.pause.clone());
        let running = Running::start(builder.build(MemoryStore::default(), handler).unwrap());
        running.until("the subscription", || Ok(running.worker().health().read().ready)).await.unwrap();
        running
    }

    fn inject(&self, fault: Fault) {
        *self.link.fault.lock().unwrap() = Some(fault);
    }

    async fn publish_backlog(&self) {
        for number in 0..BACKLOG {
            self.queue.send(number.to_string().into_bytes(), properties(&number.to_string())).await.unwrap();
        }
    }

    async fn until_prefetched(&self, count: u16) {
        self.queue.until_count(&self.queue.name, BACKLOG - usize::from(count)).await.unwrap();
    }

    async fn add_standby(&self) -> Consumer {
        let name = self.queue.name.as_str().into();
        let options = BasicConsumeOptions::default();
        self.queue.channel().basic_consume(name, "".into(), options, FieldTable::default()).await.unwrap()
    }

    fn cancels(&self) -> usize {
        self.link.cancels.load(Ordering::SeqCst)
    }
}

/// Returns the numbers that the standby receives, up to the last of the backlog.
async fn receive_backlog(standby: &mut Consumer) -> Vec<usize> {
    let mut numbers = Vec::new();
    while numbers.last() != Some(&(BACKLOG - 1)) {
        let delivery = timeout(WAIT_TIMEOUT, standby.next()).await.unwrap().unwrap().unwrap();
        numbers.push(String::from_utf8(delivery.data).unwrap().parse().unwrap());
    }
    numbers
}

/// Returns the ending, the number of cancels that the worker sent, and whether the standby received all in order.
async fn fail_over(ending: Ending) -> Option<(Ending, usize, bool)> {
    let setup = Setup::new().await?;
    let mut config = setup.config();
    let mut policy = Policy::builder();
    if matches!(ending, Ending::Stall | Ending::ShutdownThatHangs | Ending::BindingThatHangs) {
        config = config.connect_timeout(Duration::from_secs(5));
    }
    if ending == Ending::LongPause {
        config = config.consumer_timeout(Duration::from_secs(40));
        policy = policy.time_limit(Duration::from_secs(2));
    }
    if ending == Ending::BindingThatHangs {
        config = config.bind("amq.direct", &setup.queue.name);
    }
    let running = setup.start(config, policy.build().unwrap()).await;
    let mut standby = setup.add_standby().await;
    // A paused worker holds its deliveries, and does not subscribe again.
    setup.pause.pause();
    setup.publish_backlog().await;
    if ending != Ending::LongPause {
        setup.until_prefetched(PREFETCH).await;
    }

    match ending {
        Ending::Stall => {
            setup.proxy.stall();
            running.until_not_ready("did not respond").await.unwrap();
            setup.proxy.resume();
        }
        Ending::ShutdownThatHangs => setup.inject(Fault::DiscardRequests(BASIC_QOS)),
        Ending::BindingThatHangs => setup.inject(Fault::DiscardRequests(QUEUE_BIND)),
        Ending::ConsumerMissing => setup.inject(Fault::ReportNoConsumer),
        Ending::UnexpectedTag => setup.inject(Fault::SendUnexpectedTag),
        Ending::CancelledByBroker => setup.inject(Fault::SendCancel),
        Ending::WorkerDropped | Ending::Shutdown | Ending::LongPause => {}
    }
    let received = match ending {
        Ending::WorkerDropped => {
            running.abandon().await;
            receive_backlog(&mut standby).await
        }
        Ending::Shutdown | Ending::ShutdownThatHangs => {
            let stopped = running.stop().await;
            assert!(stopped.is_ok() || ending == Ending::ShutdownThatHangs, "{stopped:?}");
            receive_backlog(&mut standby).await
        }
        _ => {
            let received = receive_backlog(&mut standby).await;
            running.abandon().await;
            received
        }
    };
    setup.queue.delete().await.unwrap();
    Some((ending, setup.cancels(), received == Vec::from_iter(0..BACKLOG)))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_receives_the_backlog_in_order_however_the_active_channel_ends() {
    let endings = [
        Ending::Stall,
        Ending::WorkerDropped,
        Ending::Shutdown,
        Ending::ShutdownThatHangs,
        Ending::LongPause,
        Ending::BindingThatHangs,
        Ending::ConsumerMissing,
        Ending::UnexpectedTag,
        Ending::CancelledByBroker,
    ];
    let results = join_all(endings.map(fail_over)).await.into_iter().flatten();
    let broken: Vec<_> = results.filter(|(_, cancels, is_in_order)| *cancels > 0 || !is_in_order).collect();
    assert_eq!(broken, []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_receives_the_backlog_in_order_when_the_prefetch_grows_again() {
    let Some(setup) = Setup::new().await else { return };
    let running = setup.start(setup.config(), Policy::default()).await;
    setup.publish_backlog().await;
    setup.until_prefetched(PREFETCH).await;
    setup.inject(Fault::SendConsumerTimeout);
    setup.until_prefetched(PREFETCH / 2).await;
    let mut standby = setup.add_standby().await;

    // The prefetch grows, on a new channel, once the requeued messages are settled.
    setup.permits.add_permits(PREFETCH.into());
    let received = receive_backlog(&mut standby).await;
    // The last acks can be lost with the channel.
    let first = received[0].min(PREFETCH.into());
    assert_eq!((setup.cancels(), received), (0, Vec::from_iter(first..BACKLOG)));
    running.abandon().await;
    setup.queue.delete().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn broker_that_never_responds_neither_stops_the_reconnects_nor_leaks_their_connections() {
    let Some(setup) = Setup::new().await else { return };
    let running =
        setup.start(setup.config().connect_timeout(Duration::from_secs(2)), Policy::default()).await;
    let open = setup.proxy.open();
    let accepted = setup.proxy.accepted();
    setup.inject(Fault::SilenceConnections);
    running.until("three attempts to connect", || Ok(setup.proxy.accepted() >= accepted + 3)).await.unwrap();
    // The latest attempt may still be waiting, and lapin leaves an established connection to TCP.
    running
        .until("the earlier attempts to be closed", || Ok(setup.proxy.silent() <= open + 1))
        .await
        .unwrap();
    running.abandon().await;
    setup.queue.delete().await.unwrap();
}
