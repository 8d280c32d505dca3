//! Password rotation for a consumer.
//!
//! rdkafka has no safe way to change the password of a running client. So when the broker refuses the login and the
//! password has changed, the consumer is closed and a new one is started for the same worker.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use einmal::__private::{IssueKind, log_repeated};
use einmal::Password;
use einmal::worker::{Incoming, Member, Source, Worker};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::client::consumer::WorkerLink;
use crate::client::health::ISSUES;
use crate::{KafkaAck, KafkaConfig, KafkaConsumer, KafkaError, KafkaErrorKind, KafkaSource};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long the password function may take.
const PASSWORD_TIMEOUT: Duration = Duration::from_secs(10);

/// Fetches the current password, or returns the reason why that failed.
pub(crate) async fn fetch_password(password: &Password) -> Result<String, String> {
    let timed_out = |_| format!("the password function did not return within {PASSWORD_TIMEOUT:?}");
    timeout(PASSWORD_TIMEOUT, password.get()).await.map_err(timed_out)?.map_err(|error| error.to_string())
}

pub(crate) struct PasswordRotation {
    pub(crate) config: KafkaConfig,
    pub(crate) password: Password,
    pub(crate) worker: Arc<Worker>,
    pub(crate) link: WorkerLink,
}

impl PasswordRotation {
    pub(crate) fn start(self) -> (RotatingSource, RotatingMember) {
        let (sources, next) = mpsc::unbounded_channel();
        let close = CancellationToken::new();
        let stop_intake = close.child_token();
        let task =
            AbortOnDropHandle::new(tokio::spawn(self.run(sources, stop_intake.clone(), close.clone())));
        (RotatingSource { current: None, next }, RotatingMember { stop_intake, close, task })
    }

    async fn run(
        self,
        sources: mpsc::UnboundedSender<KafkaSource>,
        stop_intake: CancellationToken,
        close: CancellationToken,
    ) -> Result<(), KafkaError> {
        let health = self.worker.health();
        // The outer `None` means shutdown, and the inner one that the worker has failed permanently.
        let Some(Some(mut current_password)) =
            stop_intake.run_until_cancelled(self.next_password(None)).await
        else {
            return Ok(());
        };
        loop {
            let config = self.config.with_password(&current_password);
            let link = Some(self.link.clone());
            let (source, consumer) = KafkaConsumer::start_for_worker(&config, health.clone(), link)
                .inspect_err(|error| health.fatal(error.to_string()))?;
            let _ = sources.send(source);
            let next = stop_intake.run_until_cancelled(self.next_password(Some(&current_password))).await;
            consumer.stop_intake();
            let Some(Some(next)) = next else {
                drop(sources);
                close.cancelled().await;
                return consumer.close().await;
            };
            tracing::info!("the password has changed; rejoining the group");
            // Let running handlers finish, as when a partition is revoked.
            let _ = timeout(self.config.limits.drain, self.wait_until_idle()).await;
            match consumer.close().await {
                // `NotClosed` is expected here, because a client whose login is refused can't leave the group.
                Err(error) if error.kind() != KafkaErrorKind::NotClosed => return Err(error),
                _ if stop_intake.is_cancelled() => return Ok(()),
                _ => current_password = next,
            }
            for kind in ISSUES {
                health.issue(kind).clear();
            }
        }
    }

    /// Waits for the first password or, once the broker refuses `current_password`, for a different one. Returns `None` if the
    /// worker has failed permanently.
    async fn next_password(&self, current_password: Option<&str>) -> Option<String> {
        let health = self.worker.health();
        while health.read().live {
            let is_due = current_password.is_none()
                || health.readiness_issues().iter().any(|name| name == IssueKind::KafkaSecurity.name());
            let result = if is_due { fetch_password(&self.password).await.map(Some) } else { Ok(None) };
            match result {
                Ok(password) => {
                    health.issue(IssueKind::KafkaPassword).clear();
                    if password.is_some() && password.as_deref() != current_password {
                        return password;
                    }
                }
                Err(reason) => {
                    log_repeated!(warn, reason;
                        "{reason}");
                    health.issue(IssueKind::KafkaPassword).fail_readiness(reason);
                }
            }
            sleep(CHECK_INTERVAL).await;
        }
        None
    }

    async fn wait_until_idle(&self) {
        while self.worker.summary().in_flight > 0 {
            sleep(CHECK_INTERVAL / 20).await;
        }
    }
}

/// A source that yields the deliveries of each successive consumer.
pub(crate) struct RotatingSource {
    current: Option<KafkaSource>,
    next: mpsc::UnboundedReceiver<KafkaSource>,
}

#[async_trait]
impl Source for RotatingSource {
    type Ack = KafkaAck;

    async fn next(&mut self) -> Option<Incoming<KafkaAck>> {
        loop {
            if let Some(source) = &mut self.current
                && let Some(incoming) = source.next().await
            {
                return Some(incoming);
            }
            self.current = Some(self.next.recv().await?);
        }
    }
}

/// The handle that stops whichever consumer is current.
pub(crate) struct RotatingMember {
    stop_intake: CancellationToken,
    close: CancellationToken,
    task: AbortOnDropHandle<Result<(), KafkaError>>,
}

#[async_trait]
impl Member for RotatingMember {
    type Error = KafkaError;

    fn stop_intake(&self) {
        self.stop_intake.cancel();
    }

    async fn close(self) -> Result<(), KafkaError> {
        self.close.cancel();
        self.task.await.map_err(|error| KafkaError::new(KafkaErrorKind::Panicked, error.to_string()))?
    }
}
