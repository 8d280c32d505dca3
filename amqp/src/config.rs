//! [`AmqpConfig`], the settings of a consumer. They are validated once, when the configuration is built.

pub(crate) mod address;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use einmal::connect::trimmed;
use einmal::{InvalidSetting, Password, Policy, Tls};
use lapin::ExchangeKind;
use lapin::options::{ExchangeDeclareOptions, QueueDeclareOptions};
use lapin::types::{FieldTable, ShortString};

use crate::client::bindings::{Binding, Bindings, Exchange};
use crate::client::custom_queue::CustomQueue;
use crate::client::queues::{Delays, Queues};
use crate::client::tls::Certificates;
use crate::config::address::Address;

const SECOND: Duration = Duration::from_secs(1);
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum length of a queue name. AMQP allows 255 bytes, and the rest is reserved for Einmal's suffixes.
const MAX_QUEUE_NAME_BYTES: usize = 220;

/// The settings of a consumer, created with [`AmqpConfig::builder`].
///
/// `Debug` shows the address without its password.
///
/// ```
/// use einmal_amqp::AmqpConfig;
///
/// # let password = String::from("secret");
/// let config = AmqpConfig::builder("amqp://localhost", "orders")
///     .user("billing")
///     .password(password)
///     .prefetch(100)
///     .build()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
#[non_exhaustive]
pub struct AmqpConfig {
    pub(crate) address: Address,
    pub(crate) login: Login,
    pub(crate) queue: Arc<str>,
    pub(crate) limits: Limits,
    pub(crate) name: String,
    pub(crate) queues: Option<Queues>,
    pub(crate) custom_queue: Option<CustomQueue>,
    pub(crate) bindings: Bindings,
    pub(crate) delays: Option<Delays>,
    pub(crate) order_key: OrderKey,
    pub(crate) replies: bool,
    /// Whether the worker identifies messages by their delivery, so that a requeued copy must carry that ID.
    pub(crate) keeps_delivery_ids: bool,
    pub(crate) tls: Certificates,
}

/// The login settings that are given separately from the address.
#[derive(Clone, Default)]
pub(crate) struct Login {
    user: Option<String>,
    vhost: Option<String>,
    pub(crate) password: Option<Password>,
    pub(crate) fail_on_refusal: bool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub(crate) prefetch: u16,
    pub(crate) is_prefetch_set: bool,
    /// The timeout for connecting and for each response of the broker.
    pub(crate) connect: Duration,
    /// The timeout for closing the consumer.
    pub(crate) close: Duration,
    pub(crate) consumer_timeout: Duration,
}

/// The source of a message's ordering key, for a worker that calls
/// [`order_by_key`](einmal::worker::WorkerBuilder::order_by_key).
///
/// ```
/// use einmal_amqp::{AmqpConfig, AmqpWorker, OrderKey};
///
/// let by_account = OrderKey::Header("account".into());
/// let config = AmqpConfig::builder("amqp://localhost", "payments").order_key(by_account).build()?;
/// let builder = AmqpWorker::builder(config).order_by_key();
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum OrderKey {
    /// The routing key. This is the default. For messages that are published directly to a queue, it is the queue's
    /// name.
    #[default]
    RoutingKey,
    /// The value of the header with this name. A message without the header is not ordered.
    Header(String),
}

impl AmqpConfig {
    /// Returns a builder for a consumer of `queue`. The address has the form `amqp://user:password@host:5672/vhost`.
    ///
    /// For the virtual host `/`, write `%2f` or omit the path. The query can set `heartbeat` (in seconds, 30 by
    /// default), `frame_max`, `channel_max`, `auth_mechanism`, `cacertfile`, `certfile` and `keyfile`. Several hosts,
    /// as in `amqp://one,two:5673/vhost`, or several comma-separated addresses are tried in turn.
    ///
    /// Semicolons can also separate addresses. Other query parameters cause a warning.
    pub fn builder(address: impl Into<String>, queue: impl Into<String>) -> AmqpConfigBuilder {
        let limits = Limits {
            prefetch: 256,
            is_prefetch_set: false,
            connect: CONNECT_TIMEOUT,
            close: SECOND * 20,
            consumer_timeout: SECOND * 1800,
        };
        AmqpConfigBuilder {
            address: address.into(),
            login: Login::default(),
            queue: queue.into(),
            limits,
            name: None,
            queues: None,
            custom_queue: None,
            bindings: Bindings::default(),
            delays: None,
            order_key: OrderKey::default(),
            replies: false,
            tls: Tls::default(),
        }
    }

    /// Returns the name of the queue.
    #[must_use]
    pub fn queue(&self) -> &str {
        &self.queue
    }

    /// Returns the broker's address without its password.
    #[must_use]
    pub fn broker(&self) -> String {
        self.address.shown(self.address.nodes())
    }

    /// Checks that a handler that runs for `time_limit` finishes before the broker requeues its message.
    ///
    /// # Errors
    /// Fails if `time_limit` reaches the [`consumer_timeout`](AmqpConfigBuilder::consumer_timeout).
    pub fn check_time_limit(&self, time_limit: Duration) -> Result<(), InvalidSetting> {
        let limit = self.limits.consumer_timeout;
        if time_limit < limit {
            return Ok(());
        }
        let problem = format!(
            "must stay below the broker's consumer_timeout of {limit:?}, and is {time_limit:?}: lower it, or raise \
             that timeout on the broker and pass it to `consumer_timeout`"
        );
        Err(InvalidSetting::new("time_limit", problem))
    }

    /// Returns `policy` with a time limit below the consumer timeout. Only the default time limit is lowered.
    pub(crate) fn fit_time_limit(&self, mut policy: Policy) -> Result<Policy, InvalidSetting> {
        if self.check_time_limit(policy.time_limit()).is_err()
            && let Ok(shorter) = Policy::builder().time_limit(self.limits.consumer_timeout / 10 * 9).build()
        {
            policy = policy.or_defaults(shorter);
            self.check_time_limit(policy.time_limit())?;
            let time_limit = policy.time_limit();
            tracing::info!(
                ?time_limit,
                "the default time limit of handlers is lowered to fit consumer_timeout"
            );
        }
        Ok(policy)
    }
}

impl fmt::Debug for AmqpConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { address, queue, limits, queues, delays, order_key, replies, .. } = self;
        let mut debug = f.debug_struct("AmqpConfig");
        debug.field("broker", &format_args!("{}", address.shown(address.nodes())));
        debug.field("queue", queue).field("limits", limits).field("queues", queues).field("delays", delays);
        debug.field("custom_queue", &self.custom_queue).field("bindings", &self.bindings);
        debug.field("order_key", order_key).field("replies", replies).finish_non_exhaustive()
    }
}

/// Builds an [`AmqpConfig`].
#[derive(Clone)]
#[must_use]
pub struct AmqpConfigBuilder {
    address: String,
    login: Login,
    queue: String,
    limits: Limits,
    name: Option<String>,
    queues: Option<Queues>,
    custom_queue: Option<CustomQueue>,
    bindings: Bindings,
    delays: Option<Delays>,
    order_key: OrderKey,
    replies: bool,
    tls: Tls,
}

impl AmqpConfigBuilder {
    /// Sets the user name, overriding the one in the address. It needs no URL escaping.
    pub fn user(mut self, user: impl AsRef<str>) -> Self {
        self.login.user = Some(trimmed(user.as_ref()).to_owned());
        self
    }

    /// Sets the password, overriding the one in the address. Pass a string, or a [`Password`], which is fetched for
    /// each new connection.
    pub fn password(mut self, password: impl Into<Password>) -> Self {
        self.login.password = Some(password.into());
        self
    }

    /// Sets the virtual host, overriding the one in the address. It needs no URL escaping.
    pub fn vhost(mut self, vhost: impl AsRef<str>) -> Self {
        self.login.vhost = Some(trimmed(vhost.as_ref()).to_owned());
        self
    }

    /// Sets whether the consumer stops with an error if the broker refuses its first login, because of a wrong user,
    /// password or virtual host.
    ///
    /// This is off by default: the consumer keeps retrying, and reports the cause in its health and its log. Once a
    /// login has succeeded, the consumer keeps retrying regardless of this setting.
    pub const fn fail_on_refusal(mut self, fail: bool) -> Self {
        self.login.fail_on_refusal = fail;
        self
    }

    /// Sets the maximum number of unacknowledged deliveries. The default is 256, and the range is 1 to 65,535.
    ///
    /// They are held in memory, so the consumer can need this number times the size of your largest message. A
    /// prefetch below the worker's number of handlers leaves some handlers idle.
    pub const fn prefetch(mut self, messages: u16) -> Self {
        self.limits.prefetch = messages;
        self.limits.is_prefetch_set = true;
        self
    }

    /// Sets the name of the connections in the broker's management UI. The default is `einmal <queue>`.
    pub fn connection_name(mut self, name: impl Into<String>) -> Self {
        self.name = Some(name.into());
        self
    }

    /// Sets the timeout for connecting and for each response of the broker. The default is 10 s, and the range is 1 s
    /// to 5 min.
    ///
    /// If it is below 10 s, a consumer that receives nothing is reported after four times this timeout.
    pub const fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.limits.connect = timeout;
        self
    }

    /// Sets the timeout for closing, which covers the last acks and replies. The default is 20 s, and the range is
    /// 1 s to 10 min.
    #[doc(alias = "close_timeout")]
    pub const fn close(mut self, close_timeout: Duration) -> Self {
        self.limits.close = close_timeout;
        self
    }

    /// Tells Einmal the broker's `consumer_timeout`, after which the broker requeues unacknowledged messages. Set
    /// this if you changed the timeout on the broker.
    ///
    /// The default is the broker's default of 30 min, and the range is 1 s to 365 days. A handler's `time_limit` must
    /// stay below it, so a worker lowers the default time limit if necessary.
    ///
    /// At run time, the queue's `x-consumer-timeout` overrides this value.
    pub const fn consumer_timeout(mut self, timeout: Duration) -> Self {
        self.limits.consumer_timeout = timeout;
        self
    }

    /// Declares the queue, its dead-letter queue and its [delay queues](Self::delays) if they don't exist. By default
    /// nothing is declared, and the consumer waits for the queue to appear.
    pub fn declare(mut self, queues: Queues) -> Self {
        self.queues = Some(queues);
        self
    }

    /// Declares the consumed queue with exactly these options and arguments whenever it is missing. Use this if another
    /// program declares the queue too, because the broker refuses a declaration that differs from the existing queue.
    ///
    /// An existing queue is used as it is, and a worker warns of arguments that can lose messages. Together with this
    /// method, [`declare`](Self::declare) creates [only the other queues](Queues::only_beside). The queue can't be
    /// exclusive, and `nowait` is ignored.
    pub fn declare_queue_with(mut self, options: QueueDeclareOptions, arguments: FieldTable) -> Self {
        self.custom_queue = Some(CustomQueue::new(options, arguments));
        self
    }

    /// Binds the queue to `exchange` with `key`, which is a pattern such as `order.*` on a topic exchange. Call it once
    /// for each binding. The user needs write permission on the queue, and read permission on the exchange.
    ///
    /// The consumer binds before it subscribes and again every 30 s, so a binding returns after its queue or its
    /// exchange was deleted. While the broker refuses a binding, the consumer reports the health issue `bindings`,
    /// and keeps consuming. It never removes a binding.
    ///
    /// A headers exchange ignores the key and would deliver every message, so it needs [`bind_with`](Self::bind_with).
    /// A starting consumer warns of that if it declares the exchange, and for `amq.headers` and `amq.match`.
    pub fn bind(mut self, exchange: impl Into<String>, key: impl Into<String>) -> Self {
        self.bindings.keys.push(Binding { exchange: exchange.into(), key: key.into(), arguments: None });
        self
    }

    /// Like [`bind`](Self::bind), with the binding's arguments, such as `x-match` and the headers that a headers
    /// exchange compares.
    pub fn bind_with(
        mut self,
        exchange: impl Into<String>,
        key: impl Into<String>,
        arguments: FieldTable,
    ) -> Self {
        let arguments = Some(arguments);
        self.bindings.keys.push(Binding { exchange: exchange.into(), key: key.into(), arguments });
        self
    }

    /// Declares a durable exchange whenever the queue is [bound](Self::bind), which needs configure permission on the
    /// exchange. An existing exchange is used as it is. Another type causes a health issue, and other options cause a
    /// warning: pass those to [`declare_exchange_with`](Self::declare_exchange_with).
    pub fn declare_exchange(self, name: impl Into<String>, kind: ExchangeKind) -> Self {
        let options = ExchangeDeclareOptions { durable: true, ..ExchangeDeclareOptions::default() };
        self.declare_exchange_with(name, kind, options, FieldTable::default())
    }

    /// Like [`declare_exchange`](Self::declare_exchange), with exactly these options and arguments. Pass the same as
    /// the exchange's publishers, because the broker refuses their declarations otherwise. `nowait` is ignored.
    pub fn declare_exchange_with(
        mut self,
        name: impl Into<String>,
        kind: ExchangeKind,
        options: ExchangeDeclareOptions,
        arguments: FieldTable,
    ) -> Self {
        let options = ExchangeDeclareOptions { nowait: false, ..options };
        self.bindings.exchanges.push(Exchange { name: name.into(), kind, options, arguments });
        self
    }

    /// Sets the [`Delays`] for messages that must be redelivered later, for example because another process is
    /// handling the same ID.
    ///
    /// Delay queues are used by default only if queues are [declared](Self::declare). Without them, such messages
    /// wait in the worker, or are republished to the end of their queue when prefetch slots are scarce.
    ///
    /// An unordered message that must wait more than 5 seconds moves to a delay queue, which frees its prefetch slot
    /// and does not count as an attempt. An ordered message waits in the consumer, because RabbitMQ can neither skip
    /// a key nor redeliver a chosen message.
    ///
    /// Without delay queues, messages wait in the consumer until they fill half the prefetch or reach half the
    /// consumer timeout. They are then republished to the end of the queue one at a time, so a large or high-priority
    /// backlog of retries can delay other messages. A delayed or republished message restarts its TTL and loses its
    /// `user_id`.
    ///
    /// If the queue has a length limit that drops its oldest message, retries stay in the consumer, because a message
    /// that returns from a delay queue could push out another. With `reject-publish`, use quorum delay queues with
    /// `x-dead-letter-strategy: at-least-once` and `x-overflow: reject-publish`, as Einmal declares them. They retain
    /// rejected messages and retry every few minutes. **A classic delay queue loses them.**
    pub fn delays(mut self, delays: Delays) -> Self {
        self.delays = Some(delays);
        self
    }

    /// Sets the source of the ordering key, for a worker that preserves order by key.
    pub fn order_key(mut self, key: OrderKey) -> Self {
        self.order_key = key;
        self
    }

    /// Sets whether to reply to requests. This is off by default.
    ///
    /// The handler's result is published to the queue in `reply_to`, with the request's `correlation_id`, before the
    /// request is acknowledged. A duplicate request gets the stored result. No reply is sent if the handler returns
    /// no result or fails permanently.
    ///
    /// A reply is dropped after a full queue has rejected it five times, and the client can then repeat its request. A
    /// redriven request keeps its exchange, routing key and properties, but gets no reply.
    pub const fn replies(mut self, replies: bool) -> Self {
        self.replies = replies;
        self
    }

    /// Sets the trusted CA certificates and the client certificate for an `amqps` address. To log in with the client
    /// certificate, add `auth_mechanism=external` to the address.
    pub fn tls(mut self, tls: Tls) -> Self {
        self.tls = tls;
        self
    }

    /// Validates the settings and builds the configuration.
    ///
    /// # Errors
    /// Fails if a setting is missing or out of range, or needs a feature of this crate that is not enabled. The error
    /// names the setting, and never shows the address, which contains a password.
    pub fn build(self) -> Result<AmqpConfig, InvalidSetting> {
        let Self {
            address,
            login,
            queue,
            limits,
            name,
            mut queues,
            custom_queue,
            bindings,
            delays,
            order_key,
            replies,
            tls,
        } = self;
        bindings.check()?;
        if let Some(custom_queue) = &custom_queue {
            custom_queue.check(queues.as_ref())?;
            queues = queues.map(Queues::only_beside);
        }
        let within = InvalidSetting::unless_within::<Duration>;
        InvalidSetting::unless_within("prefetch", &limits.prefetch, 1..=u16::MAX)?;
        within("connect_timeout", &limits.connect, SECOND..=SECOND * 300)?;
        within("close", &limits.close, SECOND..=SECOND * 600)?;
        within("consumer_timeout", &limits.consumer_timeout, SECOND..=SECOND * 86_400 * 365)?;
        if queue.trim().len() != queue.len() || queue.is_empty() || queue.contains('\0') {
            let problem = format!("must be a name without space around it, not {queue:?}");
            return Err(InvalidSetting::new("queue", problem));
        }
        if queue.len() > MAX_QUEUE_NAME_BYTES {
            let problem = format!("must have at most {MAX_QUEUE_NAME_BYTES} bytes, not {}", queue.len());
            return Err(InvalidSetting::new("queue", problem));
        }
        let name = name.unwrap_or_else(|| format!("einmal {queue}"));
        InvalidSetting::unless_within(
            "the length of vhost",
            &login.vhost.as_ref().map_or(1, String::len),
            1..=255,
        )?;
        login.password.iter().try_for_each(Password::check)?;
        let address = Address::read(&address, login.user.as_deref(), login.vhost.as_deref())?;
        let tls = Certificates::new(&address.read_parameters(tls)?, address.is_encrypted())?;
        let delays = delays.or_else(|| queues.is_some().then(Delays::default));
        delays.iter().try_for_each(|delays| delays.check(queues.as_ref()))?;
        Ok(AmqpConfig {
            address,
            login,
            queue: queue.into(),
            limits,
            name,
            queues,
            custom_queue,
            bindings,
            delays,
            order_key,
            replies,
            keeps_delivery_ids: false,
            tls,
        })
    }
}

impl fmt::Debug for AmqpConfigBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("AmqpConfigBuilder");
        debug.field("queue", &self.queue).field("limits", &self.limits).finish_non_exhaustive()
    }
}

/// Converts a name, whose length has been validated, to an AMQP short string.
pub(crate) fn short_string(text: &str) -> ShortString {
    ShortString::truncated(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problem(builder: AmqpConfigBuilder) -> String {
        builder.build().unwrap_err().to_string()
    }

    #[test]
    fn invalid_setting_is_named_in_the_error() {
        let good = || AmqpConfig::builder("amqp://localhost", "orders");
        assert!(good().build().is_ok());
        assert!(problem(good().prefetch(0)).starts_with("prefetch must be between 1 and 65535"));
        assert!(problem(good().close(Duration::ZERO)).starts_with("close must be between"));
        for queue in ["", " orders", "a\0"] {
            assert!(problem(AmqpConfig::builder("amqp://localhost", queue)).starts_with("queue must be"));
        }
        assert!(problem(AmqpConfig::builder("amqp://localhost", "q".repeat(221))).contains("at most 220"));
        let config = good().consumer_timeout(SECOND * 60).build().unwrap();
        assert!(config.check_time_limit(SECOND * 59).is_ok());
        let error = config.check_time_limit(SECOND * 60).unwrap_err().to_string();
        assert_eq!(
            error,
            "time_limit must stay below the broker's consumer_timeout of 60s, and is 60s: lower it, or raise that \
             timeout on the broker and pass it to `consumer_timeout`"
        );
    }

    #[test]
    fn no_password_is_shown() {
        let secret = "hunter2";
        for address in
            ["amqp://bob:hunter2@", "amq://bob:hunter2@host", "bob:hunter2", "amqp://bob:hunter2@h:x/"]
        {
            let builder = AmqpConfig::builder(address, "orders");
            assert!(!format!("{builder:?}").contains(secret));
            match builder.build() {
                Ok(config) => assert!(!format!("{config:?}").contains(secret)),
                Err(error) => assert!(!error.to_string().contains(secret), "{error}"),
            }
        }
        let config = AmqpConfig::builder("amqp://bob:hunter2@host:1/%2f", "orders").build().unwrap();
        assert!(format!("{config:?}").contains("amqp://host:1//") && !format!("{config:?}").contains(secret));
    }

    #[test]
    fn heartbeats_are_always_on() {
        let beat = |address| {
            AmqpConfig::builder(address, "q").build().map(|config| config.address.first.query.heartbeat)
        };
        assert_eq!(beat("amqp://localhost").unwrap(), Some(30));
        assert_eq!(beat("amqp://localhost?heartbeat=5").unwrap(), Some(5));
        assert!(beat("amqp://localhost?heartbeat=0").is_err());
    }
}
