//! librdkafka's callbacks for rebalances, errors, statistics and log lines.
//!
//! The consumer's callbacks run on the poll thread, inside `poll`. They must not poll, and every wait has a timeout.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use einmal::__private::{IssueKind, Repeats};
use rdkafka::TopicPartitionList;
use rdkafka::client::{ClientContext, OAuthToken};
use rdkafka::config::RDKafkaLogLevel as Level;
use rdkafka::consumer::{BaseConsumer, Consumer, ConsumerContext, Rebalance};
use rdkafka::error::{KafkaError as ClientError, RDKafkaErrorCode as Code};

use crate::client::health::is_refusal;
use crate::client::membership::GroupEvent;
use crate::client::resets::Reset;
use crate::client::state::{ConsumerState, RestartReason, lock, now};
use crate::client::topic_ids;
use crate::config::{KafkaConfig, protocol};
use crate::names;
use crate::token::{self, TokenProvider};

#[derive(Debug)]
pub(crate) struct GroupContext {
    state: Arc<Mutex<ConsumerState>>,
    /// See [`callback_count`](Self::callback_count).
    callback_count: AtomicU64,
    /// The most verbose log level to pass on to `tracing`. The client itself always logs at debug level, because
    /// topic IDs are read from its log.
    max_level: u8,
    /// Whether this client has been replaced by another one, which now owns the state.
    retired: AtomicBool,
    is_consumer_protocol: bool,
    /// See [`is_starved`](Self::is_starved).
    starved: AtomicBool,
    tokens: Option<TokenProvider>,
}

impl GroupContext {
    pub(crate) fn new(state: Arc<Mutex<ConsumerState>>, config: &KafkaConfig) -> Self {
        let client = &config.client;
        let tokens = config.tokens.clone();
        let limit = if client.get("debug").is_some() { Level::Debug } else { Level::Info };
        let max_level = (client.log_level as u8).min(limit as u8);
        Self {
            state,
            callback_count: AtomicU64::new(0),
            max_level,
            retired: AtomicBool::new(false),
            is_consumer_protocol: protocol::is_consumer(&config.client),
            starved: AtomicBool::new(false),
            tokens,
        }
    }

    /// Stops this client's callbacks from changing the state.
    pub(crate) fn retire(&self) {
        self.retired.store(true, Ordering::SeqCst);
    }

    fn is_retired(&self) -> bool {
        self.retired.load(Ordering::SeqCst)
    }

    /// Returns whether the client has exceeded `max.poll.interval.ms` under the consumer protocol. From then on, each
    /// poll queues a debug line ahead of all other events, so a revocation is never served.
    pub(crate) fn is_starved(&self) -> bool {
        self.starved.load(Ordering::SeqCst)
    }

    /// Returns the number of log, statistics and error callbacks so far. These events share a queue with the
    /// messages, and a poll that serves one returns `None` as if the queue were empty.
    pub(crate) fn callback_count(&self) -> u64 {
        self.callback_count.load(Ordering::Relaxed)
    }

    /// Locks the state. Never hold the guard while polling the client, because the callbacks lock it too.
    pub(crate) fn state(&self) -> MutexGuard<'_, ConsumerState> {
        lock(&self.state)
    }

    fn revoked(&self, consumer: &BaseConsumer<Self>, list: &TopicPartitionList) {
        let partitions = partition_list(list);
        let lost = consumer.assignment_lost();
        tracing::info!(partitions = ?partitions, lost, "partitions are revoked");
        // Being fenced also loses the partitions, but it is not evidence of an earlier fault.
        if lost && consumer.client().fatal_error().is_none() {
            self.state().membership.interrupted();
        }
        self.state().revoke(&partitions, lost);
        metrics::counter!(names::REBALANCES, "kind" => if lost { "lost" } else { "revoked" }).increment(1);
    }
}

fn partition_list(list: &TopicPartitionList) -> Vec<(String, i32)> {
    list.elements().iter().map(|element| (element.topic().to_owned(), element.partition())).collect()
}

pub(crate) fn code(error: &ClientError) -> Code {
    error.rdkafka_error_code().unwrap_or(Code::Unknown)
}

impl ClientContext for GroupContext {
    const ENABLE_REFRESH_OAUTH_TOKEN: bool = true;

    fn generate_oauth_token(&self, _: Option<&str>) -> Result<OAuthToken, Box<dyn std::error::Error>> {
        self.callback_count.fetch_add(1, Ordering::Relaxed);
        let token = token::callback(self.tokens.as_ref());
        // The last token may still work. If it does not, the refused login fails readiness.
        self.state()
            .health
            .issue(IssueKind::KafkaToken)
            .set_degraded(self.tokens.as_ref().and_then(TokenProvider::failure));
        token
    }

    fn log(&self, level: Level, facility: &str, line: &str) {
        self.callback_count.fetch_add(1, Ordering::Relaxed);
        let reset = Reset::parse(facility, line).filter(|_| !matches!(level, Level::Debug));
        if level as u8 <= self.max_level {
            // `Reset::log_warning` decides whether a reset deserves a warning.
            log_line(if reset.is_some() { Level::Info } else { level }, facility, line);
        }
        let starves = self.is_consumer_protocol && facility == "MAXPOLL";
        self.starved.fetch_or(starves, Ordering::SeqCst);
        if self.is_retired() {
            return;
        }
        if starves {
            let mut state = self.state();
            let all = state.ledger.all();
            state.revoke(&all, /* lost */ true);
            state.restart = Some(RestartReason::SessionLost);
        } else if let Some((topic, id)) = topic_ids::parse(facility, line) {
            self.state().observe_topic_id(topic, id);
        } else if let Some(reset) = reset {
            self.state().reset(reset);
        } else if level as u8 <= Level::Warning as u8 && Reset::is_reworded(facility, line) {
            metrics::counter!(names::OFFSET_RESETS).increment(1);
            self.state().log_check.has_unknown_reset = true;
        } else if let Some(event) = GroupEvent::parse(facility, line) {
            self.state().membership.observe_event(event, now());
        }
    }

    fn stats_raw(&self, json: &[u8]) {
        self.callback_count.fetch_add(1, Ordering::Relaxed);
        match serde_json::from_slice(json) {
            Ok(_) if self.is_retired() => {}
            Ok(statistics) => self.state().observe_statistics(&statistics),
            Err(error) => tracing::warn!(%error, "the Kafka client's statistics can't be read"),
        }
    }

    fn error(&self, error: ClientError, reason: &str) {
        self.callback_count.fetch_add(1, Ordering::Relaxed);
        if is_refusal(code(&error), reason) {
            self.tokens.iter().for_each(TokenProvider::refused);
        }
        // The text of `FencedInstanceId` blames another consumer, which may not exist. `fatal` explains it instead.
        if !self.is_retired() && code(&error) != Code::FencedInstanceId {
            self.state().client_health.record_error(code(&error), reason, now());
        }
    }
}

impl ConsumerContext for GroupContext {
    fn pre_rebalance(&self, consumer: &BaseConsumer<Self>, rebalance: &Rebalance<'_>) {
        match rebalance {
            _ if self.is_retired() => {}
            // A partition stays paused even after its assignment has ended, so resume it when it is assigned again.
            // Do so before the assignment takes effect. A later call would race with the client's own start of the
            // partition, and the client silently discards whichever operation it sees as outdated
            // (confluentinc/librdkafka#5591).
            Rebalance::Assign(list) => {
                if let Err(error) = consumer.resume(&TopicPartitionList::clone(list)) {
                    tracing::error!(%error, "partitions that may be paused could not be resumed");
                }
            }
            Rebalance::Revoke(list) => self.revoked(consumer, list),
            // The client drops its whole assignment after this callback.
            Rebalance::Error(error) => {
                tracing::warn!(%error, "a rebalance failed");
                self.state().ledger.end_all();
            }
        }
    }

    fn post_rebalance(&self, _: &BaseConsumer<Self>, rebalance: &Rebalance<'_>) {
        // Eager groups list the whole assignment here, and cooperative groups only the added partitions. In both
        // cases the listed partitions start a new epoch, and the others are not affected.
        if let Rebalance::Assign(list) = rebalance
            && !self.is_retired()
        {
            let partitions = partition_list(list);
            tracing::info!(partitions = ?partitions, "partitions are assigned");
            self.state().assign(&partitions);
            metrics::counter!(names::REBALANCES, "kind" => "assigned").increment(1);
        }
    }
}

/// The context of clients that need no token. It sends their log lines to `tracing`, like those of the consumer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogContext;

impl ClientContext for LogContext {
    fn log(&self, level: Level, facility: &str, line: &str) {
        log_line(level, facility, line);
    }

    /// Logs at debug level only, because the consumer reports the same errors as health issues.
    fn error(&self, error: ClientError, reason: &str) {
        tracing::debug!(%error, reason, "an auxiliary Kafka client reports an error");
    }
}

fn log_line(level: Level, facility: &str, line: &str) {
    // Each client logs a refused connection many times a second.
    let count = if matches!(level, Level::Debug) { None } else { Repeats::global().record(&line) };
    let suppressed = count.filter(|count| *count > 0);
    match if count.is_some() { level } else { Level::Debug } {
        Level::Emerg | Level::Alert | Level::Critical | Level::Error => {
            tracing::error!(target: "librdkafka", facility, suppressed, "{line}");
        }
        Level::Warning => tracing::warn!(target: "librdkafka", facility, suppressed, "{line}"),
        Level::Notice | Level::Info => tracing::info!(target: "librdkafka", facility, suppressed, "{line}"),
        Level::Debug => tracing::debug!(target: "librdkafka", facility, "{line}"),
    }
}
