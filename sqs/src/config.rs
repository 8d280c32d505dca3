//! [`SqsConfig`]: the queue to consume, and how to receive its messages.

use std::time::Duration;

use aws_sdk_sqs::Client;
use einmal::InvalidSetting;

use crate::client::queue::Queue;

/// SQS hides a message for at most this long after a receive, including all extensions.
pub(crate) const MAX_VISIBILITY: Duration = Duration::from_hours(12);
const MAX_WAIT: Duration = Duration::from_secs(20);

/// The settings of an SQS consumer.
///
/// ```
/// use std::time::Duration;
///
/// use einmal_sqs::{SqsConfig, aws_sdk_sqs::Client};
///
/// fn orders(client: Client) -> Result<SqsConfig, einmal::InvalidSetting> {
///     SqsConfig::builder(client, "orders.fifo").visibility_timeout(Duration::from_secs(20)).build()
/// }
/// ```
#[derive(Clone, Debug)]
pub struct SqsConfig {
    pub(crate) queue: Queue,
    pub(crate) visibility_timeout: Option<Duration>,
    pub(crate) wait_time: Duration,
    is_wait_set: bool,
    pub(crate) unwrap_envelopes: bool,
}

impl SqsConfig {
    /// Returns a builder. `queue` is a queue's URL, or its name in the client's account and region.
    pub fn builder(client: Client, queue: impl Into<String>) -> SqsConfigBuilder {
        let queue = Queue::new(client, &queue.into());
        SqsConfigBuilder(Self {
            queue,
            visibility_timeout: None,
            wait_time: MAX_WAIT,
            is_wait_set: false,
            unwrap_envelopes: true,
        })
    }

    /// Returns the queue's name.
    #[must_use]
    pub fn queue(&self) -> &str {
        &self.queue.name
    }

    /// Returns the client's region, for display.
    #[must_use]
    pub fn broker(&self) -> String {
        self.queue
            .client
            .config()
            .region()
            .map_or_else(|| "an unknown region".to_owned(), ToString::to_string)
    }
}

/// Builds an [`SqsConfig`].
#[derive(Clone, Debug)]
#[must_use]
pub struct SqsConfigBuilder(SqsConfig);

impl SqsConfigBuilder {
    /// Overrides the queue's visibility timeout, in whole seconds from 1 s to 12 h. The worker keeps extending the
    /// timeout, so it need not cover a handler. It is how long the messages of a crashed worker wait.
    pub fn visibility_timeout(self, timeout: Duration) -> Self {
        Self(SqsConfig { visibility_timeout: Some(timeout), ..self.0 })
    }

    /// Sets the duration of an idle worker's long poll, in whole seconds from 1 s to 20 s. The default is 20 s, or
    /// half of a client's timeout that is no longer than that. A shutdown waits for the poll, so a worker shortens it
    /// to its drain period.
    pub fn wait_time(self, wait_time: Duration) -> Self {
        Self(SqsConfig { wait_time, is_wait_set: true, ..self.0 })
    }

    /// Sets whether the handler gets the content of SNS and EventBridge envelopes, as described for
    /// [`delivery_from`](crate::delivery_from). The default is `true`.
    ///
    /// Decide this before the first deployment, because it changes IDs and fingerprints.
    pub fn unwrap_envelopes(self, unwrap_envelopes: bool) -> Self {
        Self(SqsConfig { unwrap_envelopes, ..self.0 })
    }

    /// Validates the settings, without sending a request.
    ///
    /// # Errors
    /// Fails if a setting is invalid, or if a timeout of the client would interrupt every long poll.
    pub fn build(self) -> Result<SqsConfig, InvalidSetting> {
        let Self(mut config) = self;
        config.queue.validate("queue")?;
        check_seconds("wait_time", config.wait_time, MAX_WAIT)?;
        if let Some(timeout) = config.visibility_timeout {
            check_seconds("visibility_timeout", timeout, MAX_VISIBILITY)?;
        }
        let shortest = config.queue.client.config().timeout_config().and_then(|client| {
            let all = [client.read_timeout(), client.operation_timeout(), client.operation_attempt_timeout()];
            all.into_iter().flatten().min()
        });
        if let Some(timeout) = shortest.filter(|timeout| !config.is_wait_set && *timeout <= config.wait_time)
        {
            config.wait_time = Duration::from_secs((timeout.as_secs() / 2).max(1));
        }
        if let Some(timeout) = shortest.filter(|timeout| *timeout <= config.wait_time) {
            let problem = format!("must be shorter than the client's timeout of {timeout:?}");
            return Err(InvalidSetting::new("wait_time", problem));
        }
        Ok(config)
    }
}

fn check_seconds(field: &'static str, value: Duration, max: Duration) -> Result<(), InvalidSetting> {
    if value.subsec_nanos() != 0 {
        return Err(InvalidSetting::new(field, format!("must be whole seconds, not {value:?}")));
    }
    InvalidSetting::unless_within(field, &value, Duration::from_secs(1)..=max)
}
