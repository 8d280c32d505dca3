//! A member of a group whose password can change.
//!
//! rdkafka has no safe call that gives a running client another password. So a consumer that is refused makes way for
//! a new one, behind the same worker.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use einmal::Password;
use einmal::worker::{Incoming, Limits, Member, Source, Worker};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::client::topics::Expectations;
use crate::client::health::{ISSUES, SECURITY};
use crate::{KafkaAck, KafkaConfig, KafkaConsumer, KafkaError, KafkaErrorKind, KafkaSource};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// For the function of a password.
const PASSWORD_TIMEOUT: Duration = Duration::from_secs(10);
const NO_PASSWORD: &str = "kafka password";

/// The current password, or why there is none.
pub(crate) async fn current(password: &Password) -> Result<String, String> {
    let timed_out = |_| format!("the function of the password has not answered in {PASSWORD_TIMEOUT:?}");
    timeout(PASSWORD_TIMEOUT, password.get()).await.map_err(timed_out)?.map_err(|error| error.to_string())
}

pub(crate) struct PasswordRotation {
    pub(crate) config: KafkaConfig,
    pub(crate) password: Password,
    pub(crate) worker: Arc<Worker>,
    pub(crate) worker_settings: (Expectations, Limits),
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
        let Some(Some(mut used)) = stop_intake.run_until_cancelled(self.next_password(None)).await else {
            return Ok(());
        };
        loop {
            let (config, worker_settings) = (self.config.with_password(&used), Some(self.worker_settings.clone()));
            let (source, consumer) = KafkaConsumer::start_for_worker(&config, health.clone(), worker_settings)
                .inspect_err(|error| health.fatal(error.to_string()))?;
            let _ = sources.send(source);
            let next = stop_intake.run_until_cancelled(self.next_password(Some(&used))).await;
            consumer.stop_intake();
            let Some(Some(next)) = next else {
                drop(sources);
                close.cancelled().await;
                return consumer.close().await;
            };
            tracing::info!("the password has changed; joining the group anew");
            // What runs may end, as when its partition is taken away.
            let _ = timeout(self.config.limits.drain, self.idle()).await;
            match consumer.close().await {
                // Who is refused can't take leave.
                Err(error) if error.kind() != KafkaErrorKind::NotClosed => return Err(error),
                _ if stop_intake.is_cancelled() => return Ok(()),
                _ => used = next,
            }
            for name in ISSUES {
                health.clear(name);
            }
        }
    }

    /// The first one; or another than the `used` one, once that is refused. `None` when all has failed for good.
    async fn next_password(&self, used: Option<&str>) -> Option<String> {
        let health = self.worker.health();
        while health.read().live {
            let is_due = used.is_none() || health.troubles().iter().any(|name| name == SECURITY);
            let result = if is_due { current(&self.password).await.map(Some) } else { Ok(None) };
            match result {
                Ok(password) => {
                    health.clear(NO_PASSWORD);
                    if password.is_some() && password.as_deref() != used {
                        return password;
                    }
                }
                Err(reason) => {
                    tracing::warn!("{reason}");
                    health.trouble(NO_PASSWORD, reason);
                }
            }
            sleep(CHECK_INTERVAL).await;
        }
        None
    }

    async fn idle(&self) {
        while self.worker.summary().in_flight > 0 {
            sleep(CHECK_INTERVAL / 20).await;
        }
    }
}

/// The deliveries of one consumer after the other.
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

/// The handle of whichever consumer there is.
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
