//! Runs a service through an incident and its recovery, and measures what happened to the messages.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal_app::axum::Router;
use einmal_app::{Consumer, Delivery, Json, Lanes, Position, ResultExt, Service, handler};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::sleep;

use super::world::{Disk, Topic, pick};
use crate::common::{Running, listener, response};

pub(super) const SECOND: Duration = Duration::from_secs(1);
const RECOVERY_LIMIT: Duration = Duration::from_secs(900);

/// The broker whose order and prefetch are modelled.
#[derive(Clone, Copy, Debug)]
pub(super) enum Broker {
    Kafka,
    KafkaByKey,
    RabbitMq,
    Nats,
    Webhooks,
}

#[derive(Clone, Copy, serde::Serialize, serde::Deserialize)]
pub(super) struct Event {
    /// Grows in the order of sending.
    id: u32,
    key: u32,
    sent_at: Duration,
    /// Whether its handler fails while the incident lasts.
    is_affected: bool,
}

#[derive(Clone)]
pub(super) struct Incident {
    name: &'static str,
    broker: Broker,
    lasts: Duration,
    events: Vec<Event>,
    restarts: Vec<u32>,
    times_out: bool,
}

pub(super) struct Figures {
    title: String,
    /// The messages that neither fail nor follow a failing message of their key, and those done during the incident.
    pub(super) others: usize,
    pub(super) others_done: usize,
    pub(super) longest_wait: Duration,
    pub(super) dead_letters: usize,
    /// The messages that were not done exactly once.
    pub(super) not_once: usize,
    pub(super) out_of_order: usize,
    pub(super) recovery: Duration,
}

impl fmt::Display for Figures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { title, others, others_done, longest_wait, dead_letters, not_once, out_of_order, recovery } =
            self;
        write!(
            f,
            "{title:42} {others_done}/{others} others done, longest wait {longest_wait:.1?}; {dead_letters} dead \
             letters, {not_once} not done once, {out_of_order} out of order; recovered in {recovery:.0?}"
        )
    }
}

/// The successful runs, with the times at which they ended.
type Ledger = Arc<Mutex<Vec<(Event, Duration)>>>;

impl Incident {
    pub(super) fn new(name: &'static str, broker: Broker, seconds: u32) -> Self {
        Self {
            name,
            broker,
            lasts: seconds * SECOND,
            events: Vec::new(),
            restarts: Vec::new(),
            times_out: false,
        }
    }

    /// Adds messages that are `gap` milliseconds apart. `event` returns the key of each, and whether it is affected.
    pub(super) fn send(mut self, count: u32, gap: u64, event: impl Fn(u32) -> (u32, bool)) -> Self {
        for _ in 0..count {
            let (id, at) = self.events.last().map_or((0, Duration::ZERO), |last| (last.id + 1, last.sent_at));
            let (key, is_affected) = event(id);
            self.events.push(Event { id, key, sent_at: at + Duration::from_millis(gap), is_affected });
        }
        self
    }

    pub(super) fn restart_at(self, seconds: &[u32]) -> Self {
        Self { restarts: seconds.to_vec(), ..self }
    }

    /// Makes affected messages fail after ten seconds, marked as unavailable.
    pub(super) fn timing_out(self) -> Self {
        Self { times_out: true, ..self }
    }

    pub(super) async fn run(&self, new_service: fn(Disk) -> Service<Disk>) -> Figures {
        let (disk, topic, ledger) = (Disk::default(), Arc::<Topic>::default(), Ledger::default());
        let until = |time: Duration| sleep(time.saturating_sub(disk.clock.monotonic()));
        let produce = async {
            for event in &self.events {
                if event.sent_at > disk.clock.monotonic() {
                    until(event.sent_at).await;
                }
                topic.publish(self.delivery(event));
            }
        };
        let consume = async {
            let start = || self.start(new_service(disk.clone()), &disk, &topic, &ledger);
            let mut running = start().await;
            for seconds in &self.restarts {
                until(*seconds * SECOND).await;
                running.stop().await.unwrap();
                running = start().await;
            }
            until(self.lasts).await;
            running
        };
        let ((), running) = tokio::join!(produce, consume);
        while disk.dead_letters().await + ledger.lock().unwrap().len() < self.events.len()
            && disk.clock.monotonic() < self.lasts + RECOVERY_LIMIT
        {
            sleep(SECOND).await;
        }
        let recovery = disk.clock.monotonic() - self.lasts;
        running.stop().await.unwrap();
        self.figures(disk.dead_letters().await, recovery, &ledger)
    }

    const fn is_ordered(&self) -> bool {
        !matches!(self.broker, Broker::RabbitMq | Broker::Nats)
    }

    fn delivery(&self, event: &Event) -> Delivery {
        let payload = Some(serde_json::to_vec(event).unwrap().into());
        if !self.is_ordered() {
            return Delivery::new(Position::in_queue("payments"), payload);
        }
        let position = Position::in_log("payments", (event.key % 3).cast_signed(), event.id.into());
        Delivery::new(position, payload).with_key(Some(event.key.to_string().into()))
    }

    async fn start(
        &self,
        service: Service<Disk>,
        disk: &Disk,
        topic: &Arc<Topic>,
        ledger: &Ledger,
    ) -> Running {
        let (clock, ledger, lasts, times_out) =
            (disk.clock.clone(), ledger.clone(), self.lasts, self.times_out);
        let record = handler(move |Json(event): Json<Event>| {
            let (clock, ledger) = (clock.clone(), ledger.clone());
            async move {
                let fails = event.is_affected && clock.monotonic() < lasts;
                if fails && times_out {
                    sleep(10 * SECOND).await;
                    Err::<(), _>(std::io::Error::other("timed out")).unavailable()?;
                }
                sleep(Duration::from_millis(pick(("run time", event.id), 20).into())).await;
                anyhow::ensure!(!fails, "the call failed");
                ledger.lock().unwrap().push((event, clock.monotonic()));
                anyhow::Ok(())
            }
        });
        let service = service.clock(disk.clock.clone());
        let consumer = |prefetch| Consumer::from_source(topic.subscribe(prefetch), "ledger").id_at("/id");
        let consumer = match self.broker {
            Broker::Kafka => consumer(usize::MAX),
            Broker::KafkaByKey => consumer(usize::MAX).configure(|builder| builder.lanes(Lanes::Key)),
            Broker::RabbitMq | Broker::Nats => consumer(256).unordered(),
            Broker::Webhooks => {
                let receiver = crate::http::receiver("billing").ordering_key_at("/key");
                return self.post_all(service.accept_webhook("/hook", receiver, record)).await;
            }
        };
        Running::start(service.consume(consumer, record))
    }

    /// Posts the events while the clock stands still, so that they form a backlog.
    async fn post_all(&self, service: Service<Disk>) -> Running {
        // The paused clock does not advance while a blocking task runs.
        let (_hold_clock, released) = std::sync::mpsc::channel::<()>();
        tokio::task::spawn_blocking(move || released.recv_timeout(crate::common::TIMEOUT));
        let (server, address) = listener();
        let running = Running::start(service.serve(server, Router::new()));
        for event in &self.events {
            let (id, body) = (event.id, serde_json::to_string(event).unwrap());
            let headers =
                format!("Host: test\r\nid: {id}\r\nContent-Length: {}\r\nConnection: close", body.len());
            let mut stream = TcpStream::connect(address).await.unwrap();
            stream
                .write_all(format!("POST /hook HTTP/1.1\r\n{headers}\r\n\r\n{body}").as_bytes())
                .await
                .unwrap();
            assert_eq!(response(stream).await.0, 200);
        }
        running
    }

    fn figures(&self, dead_letters: usize, recovery: Duration, ledger: &Ledger) -> Figures {
        let (mut done_at, mut states, mut out_of_order) =
            (vec![Vec::new(); self.events.len()], BTreeMap::new(), 0);
        for (event, at) in &*ledger.lock().unwrap() {
            done_at[event.id as usize].push(*at);
            out_of_order +=
                usize::from(self.is_ordered() && states.insert(event.key, event.id) > Some(event.id));
        }
        let (mut held, mut others) = (BTreeSet::new(), Vec::new());
        for (event, done_at) in self.events.iter().zip(&done_at) {
            if event.is_affected {
                held.insert(event.key);
            } else if !(self.is_ordered() && held.contains(&event.key)) {
                others.push((event.sent_at, done_at.first().copied().unwrap_or(self.lasts + recovery)));
            }
        }
        Figures {
            title: format!("{}, {:?}:", self.name, self.broker),
            others: others.len(),
            others_done: others.iter().filter(|(_, done)| *done < self.lasts).count(),
            longest_wait: others
                .iter()
                .map(|(sent, done)| done.saturating_sub(*sent))
                .max()
                .unwrap_or_default(),
            dead_letters,
            not_once: done_at.iter().filter(|runs| runs.len() != 1).count(),
            out_of_order,
            recovery,
        }
    }
}
