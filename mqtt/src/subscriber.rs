//! Keeps a worker connected and subscribed, passes its messages to the backlog, and reports what can lose messages.
//!
//! Invariant: A message is acknowledged after it is stored, in order of arrival.
//! Tested by `nothing_is_acknowledged_while_the_store_fails_and_then_everything_in_order`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use einmal::__private::{IssueKind, IssueText};
use einmal::worker::HealthCell;
use einmal::{Backoff, Origin};
use rumqttc::{ConnAck, DisconnectReasonCode, Packet, PubAck, PubComp, PubRec, Publish, QoS, SubAck};
use tokio::sync::Semaphore;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::backlog::{self, Action, Entry, Receipt, Received};
use crate::decoder::Frame;
use crate::link::{Error, Link};
use crate::subscriptions::Subscriptions;
use crate::{MqttConfig, message, topic};

const RECONNECT_BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(100), Duration::from_secs(5));
const TAKEOVER_BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(100), Duration::from_secs(30));
/// A connection that lasts this long has no rival for its client ID.
const STABLE_AFTER: Duration = Duration::from_secs(60);
/// Some brokers give no reason for a takeover. It is assumed when a running broker ends this many connections in a row.
const SUSPICIOUS_CLOSES: u32 = 3;
/// How long an event stays in the worker's health.
const NOTICE_PERIOD: Duration = Duration::from_secs(900);
/// How long a shutdown waits for received messages to be stored. The broker redelivers the rest.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct Subscriber<'a> {
    config: &'a MqttConfig,
    health: &'a HealthCell,
    origin: Origin,
    subscriptions: Subscriptions<'a>,
    backlog: UnboundedSender<Entry>,
    memory: Arc<Semaphore>,
    expects_session: bool,
    /// The health issues that report events, and when each is cleared.
    notices: BTreeMap<IssueKind, Instant>,
}

impl<'a> Subscriber<'a> {
    pub(crate) fn new(
        config: &'a MqttConfig,
        health: &'a HealthCell,
        backlog: UnboundedSender<Entry>,
        expects_session: bool,
    ) -> Self {
        let origin = Origin::new("MQTT broker", None::<String>);
        let origin = einmal::__private::with_topic_filters(origin, &config.filters);
        let memory = Arc::new(Semaphore::new(backlog::MAX_BYTES as usize));
        let subscriptions = Subscriptions::new(config);
        Self {
            config,
            health,
            origin,
            subscriptions,
            backlog,
            memory,
            expects_session,
            notices: BTreeMap::new(),
        }
    }

    pub(crate) async fn run(mut self, stop: &CancellationToken) {
        let MqttConfig { connection, session, .. } = self.config;
        let mut failures = 0_u32;
        let mut closes = 0_u32;
        let mut last_problem = String::new();
        while let Some(opened) = stop.run_until_cancelled(Link::open(connection, session)).await {
            let began = Instant::now();
            let was_open = opened.is_ok();
            let ended = match opened {
                Ok((link, response)) => {
                    self.check_session(&response);
                    self.subscriptions.connected(&response);
                    self.serve(link, stop).await
                }
                Err(error) => Err(error),
            };
            let Err(error) = ended else { return };
            let is_takeover = matches!(error, Error::Disconnected(DisconnectReasonCode::SessionTakenOver));
            if self.subscriptions.disconnected() && !is_takeover {
                // The health issue already names the refusal, and the next connection leaves its filter out.
                stop.run_until_cancelled(sleep(RECONNECT_BACKOFF.initial)).await;
                continue;
            }
            let issue = self.health.issue(IssueKind::MqttBroker);
            let cause = error.certificate_problem(connection).unwrap_or_else(|| error.to_string());
            let problem = format!("no subscription at the MQTT broker {}: {cause}", connection.address());
            if !issue.is_reported() || problem != last_problem {
                tracing::warn!(client_id = session.client_id, "{problem}; reconnecting");
            }
            issue.fail_readiness(problem.as_str());
            last_problem = problem;

            if began.elapsed() >= STABLE_AFTER {
                (failures, closes) = (0, 0);
            }
            let delay = if is_takeover || (was_open && matches!(error, Error::Closed | Error::Io(_))) {
                (failures, closes) = (0, closes.saturating_add(1));
                TAKEOVER_BACKOFF.ceiling(closes)
            } else {
                (failures, closes) = (failures.saturating_add(1), 0);
                RECONNECT_BACKOFF.ceiling(failures)
            };
            if is_takeover || closes >= SUSPICIOUS_CLOSES {
                let evidence = if is_takeover {
                    "the session was taken over, so"
                } else {
                    "the broker keeps closing the connection, so probably"
                };
                self.notice(IssueKind::MqttClientId, || {
                    format!(
                        "{evidence} another client uses the client ID {:?} and receives some of its messages: give each \
                         process its own client ID",
                        session.client_id
                    )
                });
            }
            stop.run_until_cancelled(sleep(delay)).await;
        }
    }

    fn check_session(&mut self, response: &ConnAck) {
        let session = &self.config.session;
        if self.expects_session && !response.session_present {
            self.notice(IssueKind::MqttSession, || {
                format!(
                    "the broker has lost the session of the client {:?}, so messages may have been lost: turn on the \
                     broker's persistence, and keep the client ID stable",
                    session.client_id
                )
            });
        }
        let granted = response.properties.as_ref().and_then(|all| all.session_expiry_interval);
        if let Some(seconds) = granted.filter(|seconds| *seconds < session.expiry) {
            tracing::warn!(
                seconds,
                "the MQTT broker has shortened the session's expiry, and a longer outage loses messages"
            );
        }
    }

    /// Returns `Ok` after `stop` is cancelled.
    async fn serve(&mut self, mut link: Link, stop: &CancellationToken) -> Result<(), Error> {
        let mut resubscribe_at = self.subscribe(&mut link)?;
        let (acks, mut stored) = unbounded_channel();
        // Nothing more is read while this message waits for memory.
        let mut held = None::<Received>;
        loop {
            let cost = held.as_ref().map(Received::cost);
            let expiry = self.notices.values().min().copied();
            let memory = Arc::clone(&self.memory);
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                Some(receipt) = stored.recv() => acknowledge(&mut link, receipt)?,
                Ok(permit) = memory.acquire_many_owned(cost.unwrap_or(0)), if cost.is_some() => {
                    if let Some(message) = held.take() {
                        let _ = self.backlog.send((message, permit));
                    }
                }
                frame = link.next_frame(cost.is_none()) => match frame? {
                    Frame::Packet(Packet::Publish(publish)) => held = Some(self.receive(publish, None, &acks)),
                    Frame::Unusable(publish, problem) => held = Some(self.receive(publish, Some(problem), &acks)),
                    Frame::Packet(Packet::SubAck(response)) => {
                        self.check_subscription(response);
                        resubscribe_at = self.subscribe(&mut link)?;
                    }
                    Frame::Packet(Packet::PubRel(end)) => link.send(&Packet::PubComp(PubComp::new(end.pkid, None)))?,
                    Frame::Packet(_) => {}
                },
                () = sleep_until(resubscribe_at.unwrap_or_else(Instant::now)), if resubscribe_at.is_some() => {
                    self.subscriptions.retry();
                    resubscribe_at = self.subscribe(&mut link)?;
                }
                () = sleep_until(expiry.unwrap_or_else(Instant::now)), if expiry.is_some() => self.expire_notices(),
            }
        }
        drop((acks, held));
        let is_blocked = self.health.issue(IssueKind::MqttBacklog).is_reported();
        let deadline = Instant::now() + if is_blocked { Duration::ZERO } else { STOP_TIMEOUT };
        while let Ok(Some(receipt)) = timeout_at(deadline, stored.recv()).await {
            acknowledge(&mut link, receipt)?;
        }
        link.close().await;
        Ok(())
    }

    /// Sends the next request and updates the health. Returns when to retry the refused filters, if only they are left.
    fn subscribe(&mut self, link: &mut Link) -> Result<Option<Instant>, Error> {
        let MqttConfig { connection, filters, session, .. } = self.config;
        let is_done = !self.subscriptions.request(link)?;
        if let Some(problem) = self.subscriptions.problem() {
            if !self.health.read().reasons.contains(&problem) {
                tracing::warn!("{problem}");
            }
            self.health.issue(IssueKind::MqttBroker).fail_readiness(problem);
        } else if is_done {
            tracing::info!(
                broker = connection.address(),
                client_id = session.client_id,
                ?filters,
                "subscribed"
            );
            self.health.issue(IssueKind::MqttBroker).clear();
        }
        Ok(self.subscriptions.retry_delay().filter(|_| is_done).map(|delay| Instant::now() + delay))
    }

    fn check_subscription(&mut self, response: SubAck) {
        for (filter, qos) in self.subscriptions.record(response) {
            self.expects_session = true;
            if qos == QoS::AtMostOnce {
                self.notice(IssueKind::MqttQos, || {
                    format!("the broker grants only QoS 0 for {filter:?}, so any outage loses messages: allow QoS 1")
                });
            }
        }
    }

    fn receive(
        &mut self,
        publish: Publish,
        problem: Option<String>,
        acks: &UnboundedSender<Receipt>,
    ) -> Received {
        let qos = publish.qos;
        let packet_id = publish.pkid;
        let action = match problem {
            Some(problem) => Action::Reject(problem),
            None if message::clears_retained(&publish) => Action::Skip,
            None => Action::Accept,
        };
        let delivery = message::delivery(publish).with_origin(self.origin.clone());
        let topic = delivery.position().source();
        if qos == QoS::AtMostOnce && !matches!(action, Action::Skip) {
            self.notice(IssueKind::MqttQos, || {
                message_on(topic)
                    .then(" arrived with QoS 0, and any outage loses such messages: publish with QoS 1")
            });
        }
        if !self.config.filters.iter().any(|filter| topic::may_match(filter, topic)) {
            self.notice(IssueKind::MqttSubscription, || {
                message_on(topic).then(
                    " is handled although it matches no filter, because the session has an older \
                     filter: pass that one to `unsubscribe`",
                )
            });
        }
        Received { delivery, action, receipt: (qos, packet_id), acks: acks.clone() }
    }

    fn notice<T: Into<IssueText>>(&mut self, kind: IssueKind, reason: impl FnOnce() -> T) {
        if self.notices.insert(kind, Instant::now() + NOTICE_PERIOD).is_none() {
            self.health.issue(kind).degrade(reason());
        }
    }

    fn expire_notices(&mut self) {
        for (kind, _) in self.notices.extract_if(.., |_, until| *until <= Instant::now()) {
            self.health.issue(kind).clear();
        }
    }
}

fn acknowledge(link: &mut Link, (qos, packet_id): Receipt) -> Result<(), Error> {
    match qos {
        QoS::AtMostOnce => Ok(()),
        QoS::AtLeastOnce => link.send(&Packet::PubAck(PubAck::new(packet_id, None))),
        // The session may come from a program that subscribed with QoS 2.
        QoS::ExactlyOnce => link.send(&Packet::PubRec(PubRec::new(packet_id, None))),
    }
}

/// Probes omit the topic, because its publisher chooses it.
fn message_on(topic: &str) -> IssueText {
    IssueText::from("a message").then_detail(format_args!(" on {topic:?}"))
}
