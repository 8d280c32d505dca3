//! Read-only checks of the consumer and its streams, for a starting worker and for `einmal doctor`.

mod dead_letters;
mod permissions;
mod plan;
mod stream;

use einmal::Policy;
use einmal::check::{Finding, Severity};
use einmal::worker::pull::{Subscription, deliveries_needed};

use crate::client::api::{Consumer, ConsumerConfig};
use crate::client::declare::dead_letter_stream;
use crate::client::stream::Stream;
use crate::client::{Connector, Error, Result, Session};
use crate::discards::Watch;
use crate::position::CATCH_UP;
use crate::{DeadLetterSubject, NatsConfig, subject};

const DEAD_LETTERS: &str = "dead_letters";
const FILTER: &str = "filter";
const PERMISSIONS: &str = "permissions";

/// Makes the checks of a starting worker, and lists what a client can't examine as unchecked. It creates nothing and
/// takes no message.
///
/// ```
/// # async fn example(config: einmal_nats::NatsConfig) {
/// let findings = einmal_nats::check(&config, &einmal::Policy::default(), None).await;
/// assert!(!findings.iter().any(|finding| finding.is_failure()));
/// # }
/// ```
///
/// # Refused settings
/// A worker repeats these checks when its consumer changes. It takes no message and is not ready while it lacks the
/// permission to fetch or acknowledge, or while its filter matches neither a subject of the stream nor a stored
/// message. It stops in these cases:
///
/// - The consumer is a push consumer, delivers only headers, or has priority groups or a filter other than the
///   worker's.
/// - The ack policy is not `explicit`, `MaxDeliver` is 1, or `AckWait` or a step of `BackOff` is under 100 ms.
/// - The dead letters' stream is read by this consumer, or has interest retention without a consumer.
///
/// # Skipped messages
/// The check fails if the consumer's position is past the end of its stream, as after a power loss. A worker then
/// [recreates the consumer or stops](crate::NatsWorker#skipped-messages).
///
/// # Warnings
/// - The consumer is ephemeral or paused, or has an `InactiveThreshold`, the replay policy `original`, or a
///   `MaxWaiting` under 8.
/// - One of several filters matches nothing, or only old messages match.
/// - The worker lacks the permission to read malformed messages.
/// - `AckWait` is under 5 s, differs from the worker's `ack_wait`, or is replaced by `BackOff`.
/// - `MaxAckPending` is 2 to 255. All workers and delayed retries share it.
/// - `MaxDeliver` is limited.
/// - The `max_bytes` of a pull request is limited, so a larger message stalls the consumer.
/// - A stream or the consumer has memory storage or `persist_mode: async`.
/// - A cluster has fewer than three replicas or an offline replica, or runs NATS 2.10.
/// - The stream's `MaxAge` is above the policy's retention, or under an hour.
/// - The stream is sealed, allows schedules, or has a limit, rollup or TTL that discards unread messages.
/// - The dead letters' stream is missing, full or sealed, or has `NoAck` or a limit that removes dead letters.
pub async fn check(
    config: &NatsConfig,
    policy: &Policy,
    dead_letters: Option<&DeadLetterSubject>,
) -> Vec<Finding> {
    let mut findings = Vec::new();
    let dead_letters = dead_letters.map(|to| to.subject(config));
    let checks = async {
        let session = Connector::new(config.connection.clone()).session().await?;
        let version = session.client.server_info().version;
        findings.push(Finding::passed("connection", format!("connected to NATS {version}")));
        let mut checks = Checks { session: &session, config, policy, findings: &mut findings };
        checks.before_start(dead_letters.as_deref()).await
    };
    if let Err(error) = Box::pin(checks).await {
        findings.push(match (config.connection.certificate_advice().for_error(&error), error) {
            (None, Error::Unavailable(message)) => Finding::unreachable(message, ""),
            (_, error @ Error::Denied(_)) => Finding::failed(PERMISSIONS, error.to_string(), ""),
            (advice, error) => Finding::failed("connection", error.to_string(), advice.unwrap_or_default()),
        });
    }
    findings
}

pub(crate) fn missing_consumer(NatsConfig { stream, consumer, .. }: &NatsConfig) -> Finding {
    let found = format!("there is no stream {stream:?} with a consumer {consumer:?}");
    Finding::failed("consumer", found, "check the names, and create them or use `declare_stream`")
}

pub(crate) fn consumer(config: &NatsConfig, settings: &ConsumerConfig, policy: &Policy) -> Vec<Finding> {
    let ConsumerConfig { ack_policy, max_deliver, max_ack_pending, max_bytes, .. } = settings;
    let found = |text: &str| format!("the consumer {:?} {text}", config.queue);
    let refuse =
        |text| Finding::failed("consumer", found(text), "use another consumer, or recreate this one");
    let filters = settings.filters();
    let other_filter = format!("has the filter {filters:?} instead of the worker's");
    let kind = match () {
        () if !settings.deliver_subject.is_empty() => refuse("is a push consumer, not a pull consumer"),
        () if settings.headers_only => refuse("delivers only headers"),
        () if !settings.priority_groups.is_empty() => refuse("has priority groups, which are not supported"),
        () if config.filter.as_deref().is_some_and(|filter| filters != [filter]) => refuse(&other_filter),
        () if settings.inactive_threshold > 0 => {
            Finding::warning("consumer", found("is deleted when it is idle"), "remove its InactiveThreshold")
        }
        () => Finding::passed("consumer", found("is a durable pull consumer")),
    };

    let text = found(&format!("has the ack policy {ack_policy:?}"));
    if ack_policy != "explicit" {
        let fix = "that loses unfinished messages, so recreate it with the policy \"explicit\"";
        return vec![kind, Finding::failed("ack_policy", text, fix)];
    }
    let acks = Finding::passed("ack_policy", text);

    let text = found(&format!("redelivers after {:?}", settings.deadline()));
    let warn = |fix: String| Finding::warning("ack_wait", text.clone(), fix);
    let deadline = match (settings.deadline(), config.ack_wait) {
        (wait, _) if wait.as_millis() < 100 => Finding::failed("ack_wait", text, "raise AckWait or BackOff"),
        _ if !settings.backoff.is_empty() => warn("remove BackOff, which replaces AckWait".into()),
        (wait, Some(own)) if wait != own => warn(format!("set AckWait to {own:?}")),
        (wait, None) if wait.as_secs() < 5 => warn("set AckWait to at least 5s".into()),
        _ => Finding::passed("ack_wait", text),
    };

    let text = found(&format!("has MaxAckPending {max_ack_pending}, which all workers share"));
    let (batch, _) = policy.batch();
    let pending = match max_ack_pending {
        // 1 is deliberate: it is the only way to get a strict order.
        2..256 => Finding::warning("max_ack_pending", text, "raise it to at least 1000"),
        256.. if usize::try_from(*max_ack_pending).is_ok_and(|limit| limit < batch) => {
            let fix =
                format!("batches can't reach {batch} messages, so raise it to {} for each worker", 2 * batch);
            Finding::warning("max_ack_pending", text, fix)
        }
        _ => Finding::passed("max_ack_pending", text),
    };

    let text = found(&format!("stops delivering a message at MaxDeliver {max_deliver}"));
    let fix =
        format!("set it to -1: a message can need {}, plus one for each restart", deliveries_needed(policy));
    let limit = match max_deliver {
        ..=0 => Finding::passed("delivery_limit", found("has no MaxDeliver")),
        // Even a graceful shutdown would lose the messages that have not started.
        1 => Finding::failed("delivery_limit", text, fix),
        _ => Finding::warning("delivery_limit", text, fix),
    };

    let text = found(&format!("stalls at a message that exceeds its max_bytes of {max_bytes}"));
    let size = Finding::warning("max_bytes", text, "remove that limit, or keep it above the largest message");
    [kind, acks, deadline, pending, limit].into_iter().chain((*max_bytes > 0).then_some(size)).collect()
}

/// Reports the settings with which a consumer holds messages back.
fn delays(queue: &str, Consumer { config, paused, .. }: &Consumer) -> impl Iterator<Item = Finding> {
    let delays = [
        (*paused, "is paused on the server", "resume it"),
        (
            config.replay_policy == "original",
            "never catches up with a backlog",
            "use the replay policy \"instant\"",
        ),
        (matches!(config.max_waiting, 1..8), "lets few workers fetch", "raise MaxWaiting above their number"),
    ];
    let warn =
        move |(_, text, fix)| Finding::warning("consumer", format!("the consumer {queue:?} {text}"), fix);
    delays.into_iter().filter(|(applies, ..)| *applies).map(warn)
}

/// Adds the checks that need requests to the subscription of a worker, which has declared what was missing.
pub(crate) async fn subscription(
    session: &Session,
    config: &NatsConfig,
    policy: &Policy,
    consumer: &Consumer,
    dead_letters: Option<&str>,
    subscription: &mut Subscription,
) -> Result<()> {
    let mut checks = Checks { session, config, policy, findings: &mut subscription.findings };
    let mut more = Vec::new();
    let filters = consumer.config.filters();
    let dead_letters = async {
        let Some(to) = dead_letters else { return Ok(()) };
        Checks { session, config, policy, findings: &mut more }.dead_letters(&filters, to).await
    };
    // One after the other, requests that hang could use up the time for subscribing.
    (subscription.reports_discards, ()) = tokio::try_join!(checks.existing(consumer), dead_letters)?;
    subscription.findings.extend(more);
    for finding in &mut subscription.findings {
        // These lose nothing and can be fixed on the server, so the worker waits instead of stopping.
        if finding.is_failure() && [PERMISSIONS, FILTER].contains(&finding.check) {
            finding.severity = Severity::Unreachable;
        }
    }
    Ok(())
}

struct Checks<'a> {
    session: &'a Session,
    config: &'a NatsConfig,
    policy: &'a Policy,
    findings: &'a mut Vec<Finding>,
}

impl Checks<'_> {
    /// Checks what exists, and what a worker would create.
    async fn before_start(&mut self, dead_letters: Option<&str>) -> Result<()> {
        let Self { session, config, policy, .. } = *self;
        let existing = session.consumer(config).await?;
        let own_filter = || vec![config.filter.as_deref().unwrap_or(">")];
        let filters = existing.as_ref().map_or_else(own_filter, |existing| existing.config.filters());
        // Only a worker that declares needs the permission to inspect streams.
        let mut stream = if config.declares { session.stream(&config.stream).await? } else { None };
        let new_subjects = config.stream_subjects.as_ref().filter(|_| stream.is_none());
        if let Some(subjects) = new_subjects {
            let new = stream.insert(plan::new_stream(session, &config.stream, subjects, 1));
            self.findings.extend(plan::create_stream(session, new, 0).await?);
        }
        if let Some(existing) = &existing {
            self.findings.extend(consumer(config, &existing.config, policy));
            if self.existing(existing).await?
                && let Err(error) = self.discards().await
            {
                self.findings.push(unchecked("limits", "for discarded messages", error)?);
            }
        } else if let Some(stream) = &stream {
            self.planned_consumer(stream, &filters).await?;
        } else {
            self.findings.push(missing_consumer(config));
        }
        if existing.is_some() || stream.is_some() {
            let found = "a client can't see how often the server syncs its files, or how full its disk is";
            let fix = "use three replicas or `sync_interval: always`, and monitor the storage";
            self.findings.push(Finding::unchecked("durability", found, fix));
        }

        let Some(to) = dead_letters else { return Ok(()) };
        match &stream {
            Some(stream) if session.stream_for(to).await?.is_none() => {
                self.planned_dead_letters(stream, new_subjects.is_some(), &filters, to).await?;
            }
            _ => self.dead_letters(&filters, to).await?,
        }
        let found = format!("only a dead letter can show whether the user may publish to {to:?}");
        self.findings.push(Finding::unchecked(PERMISSIONS, found, "check the user's permissions"));
        Ok(())
    }

    /// Checks an existing consumer, and returns whether its stream can be inspected.
    async fn existing(&mut self, consumer: &Consumer) -> Result<bool> {
        let Self { session, config, .. } = *self;
        self.findings.extend(delays(&config.queue, consumer));
        self.findings.extend(permissions::consuming(session, config, true).await?);
        let missing = || Error::Unavailable(missing_consumer(config).to_string());
        match session.stream(&config.stream).await.and_then(|stream| stream.ok_or_else(missing)) {
            Ok(stream) => {
                let has_backlog = consumer.num_pending > 0 || consumer.num_ack_pending > 0;
                self.stream(&stream, &consumer.config.filters(), has_backlog);
                self.findings.extend(stream::consumer_state(&config.queue, &consumer.config, &stream));
                Ok(true)
            }
            Err(error) => {
                let is_denied = matches!(error, Error::Denied(_));
                let what =
                    "the stream's subjects, storage, replicas, retention, limits and discarded messages";
                self.findings.push(unchecked("durability", what, error)?);
                Ok(!is_denied)
            }
        }
    }

    async fn planned_consumer(&mut self, stream: &Stream, filters: &[&str]) -> Result<()> {
        let Self { session, config, .. } = *self;
        self.findings.extend(plan::create_consumer(session, config, stream).await?);
        self.findings.extend(permissions::consuming(session, config, false).await?);
        let has_backlog = match &config.filter {
            Some(filter) if stream.excludes(filter) => session.stored(&config.stream, filter).await? > 0,
            _ => false,
        };
        self.stream(stream, filters, has_backlog);
        Ok(())
    }

    fn stream(&mut self, stream: &Stream, filters: &[&str], has_backlog: bool) {
        self.findings.extend([
            stream::filters(stream, filters, has_backlog),
            stream::retention(stream, self.policy.rules().retention),
            stream::limits(stream),
            stream::storage("durability", stream),
        ]);
        self.findings.extend(stream::replicas("durability", stream, version(self.session)));
        self.findings.extend(stream::features(stream, stream.is_covered_by(filters)));
    }

    /// One sample can show a loss but can't rule one out, so this never passes.
    async fn discards(&mut self) -> Result<()> {
        let mut watch = Watch::default();
        let discards = watch.poll(self.session, self.config, None).await?;
        if watch.position.has_suspicion() {
            tokio::time::sleep(CATCH_UP).await;
            watch.poll(self.session, self.config, None).await?;
        }
        self.findings.extend(watch.position.finding().cloned());
        let found = match (discards.count, discards.suspected) {
            (0, 0) => return Ok(()),
            (0, count) => format!("the stream has probably discarded up to {count} unread messages"),
            (count, _) => format!("the stream has discarded at least {count} unread messages"),
        };
        self.findings.push(Finding::warning("limits", found, "publish them again, and raise the limits"));
        Ok(())
    }

    async fn dead_letters(&mut self, filters: &[&str], to: &str) -> Result<()> {
        match dead_letters::check(self.session, self.config, filters, to).await {
            Ok(findings) => self.findings.extend(findings),
            Err(error) => self.findings.push(unchecked(DEAD_LETTERS, "the dead letters' stream", error)?),
        }
        Ok(())
    }

    /// `is_new` is whether the worker also creates `source`, which may then store the dead letters.
    async fn planned_dead_letters(
        &mut self,
        source: &Stream,
        is_new: bool,
        filters: &[&str],
        to: &str,
    ) -> Result<()> {
        let Self { session, config, .. } = *self;
        if !is_new || source.excludes(to) {
            let name = dead_letter_stream(config);
            let mut new = plan::new_stream(session, &name, &[to.into()], source.config.num_replicas);
            new.cluster.name.clone_from(&source.cluster.name);
            self.findings.extend(plan::create_stream(session, &new, is_new.into()).await?);
            self.findings.extend(stream::replicas(DEAD_LETTERS, &new, version(session)));
        } else if filters.iter().any(|filter| subject::covers(filter, to)) {
            self.findings.push(dead_letters::consumed(to));
        }
        Ok(())
    }
}

/// Reports a failed request that a worker does not depend on. An outage remains an error, so that it can't skip a
/// check that guards against a loss.
fn unchecked(check: &'static str, what: &str, error: Error) -> Result<Finding> {
    match error {
        Error::Unavailable(_) => Err(error),
        _ => Ok(Finding::unchecked(check, format!("can't check {what}: {error}"), "")),
    }
}

/// Returns the server's major and minor version.
fn version(session: &Session) -> (u32, u32) {
    let version = session.client.server_info().version;
    let mut numbers = version.split('.').map(|number| number.parse().unwrap_or(0));
    (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0))
}
