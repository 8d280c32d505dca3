//! Settings of a consumer, checked once, when they are built.

pub(crate) mod address;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use einmal::connect::trimmed;
use einmal::{InvalidSetting, Password, Tls};
use lapin::types::ShortString;

use crate::client::queues::{Delays, Queues};
use crate::config::address::Address;

const SECOND: Duration = Duration::from_secs(1);
/// What a queue's name may have, which is a short string of the protocol. Room for what Einmal puts behind it.
const MAX_NAME: usize = 220;

/// Settings of a consumer. Made by [`AmqpConfig::builder`].
///
/// `Debug` shows the address without its password.
#[derive(Clone)]
#[non_exhaustive]
pub struct AmqpConfig {
    pub(crate) address: Address,
    pub(crate) login: Login,
    pub(crate) queue: Arc<str>,
    pub(crate) limits: Limits,
    pub(crate) name: String,
    pub(crate) queues: Option<Queues>,
    pub(crate) delays: Option<Delays>,
    pub(crate) order_key: OrderKey,
    pub(crate) replies: bool,
    pub(crate) tls: Tls,
}

/// What is set beside the address.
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
    pub(crate) connect: Duration,
    pub(crate) close: Duration,
    pub(crate) consumer_timeout: Duration,
}

/// What orders messages among each other, where the worker keeps order by key ([`Lanes::Key`]).
///
/// [`Lanes::Key`]: einmal::worker::Lanes::Key
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum OrderKey {
    /// The routing key, which is the queue's name for all that is published to it directly. The default.
    #[default]
    RoutingKey,
    /// The header of this name. A message without it needs no order.
    Header(String),
}

impl AmqpConfig {
    /// Begins with the broker's address, as in `amqp://user:password@host:5672/vhost`, and the queue.
    ///
    /// The virtual host `/` is written as `%2f`, or left out with its slash. The address can carry `heartbeat` (in
    /// seconds; 30 by default), `frame_max`, `channel_max`, `auth_mechanism`, `cacertfile`, `certfile` and `keyfile` as a
    /// query. Several hosts, as in `amqp://one,two:5673/vhost`, or several addresses between commas, are tried in turn.
    pub fn builder(address: impl Into<String>, queue: impl Into<String>) -> AmqpConfigBuilder {
        let limits = Limits {
            prefetch: 256,
            connect: SECOND * 10,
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
            delays: None,
            order_key: OrderKey::default(),
            replies: false,
            tls: Tls::default(),
        }
    }

    /// The queue.
    #[must_use]
    pub fn queue(&self) -> &str {
        &self.queue
    }

    /// Checks that a handler that may run for `max_run` ends before the broker takes its message away.
    ///
    /// # Errors
    /// When `max_run` reaches the [`consumer_timeout`](AmqpConfigBuilder::consumer_timeout).
    pub fn check_max_run(&self, max_run: Duration) -> Result<(), InvalidSetting> {
        let limit = self.limits.consumer_timeout;
        if max_run < limit {
            return Ok(());
        }
        let problem =
            format!("must stay below the broker's consumer_timeout of {limit:?}, and is {max_run:?}");
        Err(InvalidSetting::new("max_run", problem))
    }
}

impl fmt::Debug for AmqpConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { address, queue, limits, .. } = self;
        let mut debug = f.debug_struct("AmqpConfig");
        debug.field("broker", &format_args!("{}", address.shown(address.nodes())));
        debug.field("queue", queue).field("limits", limits).finish_non_exhaustive()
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
    delays: Option<Delays>,
    order_key: OrderKey,
    replies: bool,
    tls: Tls,
}

impl AmqpConfigBuilder {
    /// The user, in place of the address's. Nothing in it needs escaping.
    pub fn user(mut self, user: impl AsRef<str>) -> Self {
        self.login.user = Some(trimmed(user.as_ref()).to_owned());
        self
    }

    /// The password, in place of the address's: a text, or a [`Password`] that is asked at each new connection.
    pub fn password(mut self, password: impl Into<Password>) -> Self {
        self.login.password = Some(password.into());
        self
    }

    /// The virtual host, in place of the address's: `/` is written as it is.
    pub fn vhost(mut self, vhost: impl AsRef<str>) -> Self {
        self.login.vhost = Some(trimmed(vhost.as_ref()).to_owned());
        self
    }

    /// Ends the consumer with an error when the broker refuses its first login: a wrong password, user or virtual
    /// host. Off by default: it goes on trying, and says why in the health and the log. So it always does later on.
    pub const fn fail_on_refusal(mut self, fail: bool) -> Self {
        self.login.fail_on_refusal = fail;
        self
    }

    /// How many messages the broker hands out that are not acknowledged: 256 by default, 1 to 65,535. They are in
    /// memory, so this times your largest message is what the consumer can need. With fewer than the worker has
    /// handlers, some of these have nothing to do.
    pub const fn prefetch(mut self, messages: u16) -> Self {
        self.limits.prefetch = messages;
        self
    }

    /// How the connections are called in the broker's lists: `einmal <queue>` by default.
    pub fn connection_name(mut self, name: impl Into<String>) -> Self {
        self.name = Some(name.into());
        self
    }

    /// How long connecting, and each answer of the broker, may take: 10 s by default, 1 s to 5 min.
    pub const fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.limits.connect = timeout;
        self
    }

    /// How long closing may take: the last acknowledgements and replies. 20 s by default, 1 s to 10 min.
    pub const fn close(mut self, budget: Duration) -> Self {
        self.limits.close = budget;
        self
    }

    /// The broker's `consumer_timeout`, after which it takes back what is not acknowledged: 30 min by default, as
    /// the broker has it, 1 s to 365 days. A handler's `max_run` must stay below it. Say here what you changed there.
    pub const fn consumer_timeout(mut self, timeout: Duration) -> Self {
        self.limits.consumer_timeout = timeout;
        self
    }

    /// Makes the queue, one for its dead letters and those for [delays](Self::delays) when they are not there. By
    /// default nothing is made, and the queue is waited for.
    pub fn declare(mut self, queues: Queues) -> Self {
        self.queues = Some(queues);
        self
    }

    /// Where messages wait that are to come again later, as those that are handled in another process: see
    /// [`Delays`]. By default there are none unless queues are [declared](Self::declare), and such messages wait in
    /// the worker, or at the end of their queue when others need their place.
    pub fn delays(mut self, delays: Delays) -> Self {
        self.delays = Some(delays);
        self
    }

    /// What orders messages, where order is kept by key.
    pub fn order_key(mut self, key: OrderKey) -> Self {
        self.order_key = key;
        self
    }

    /// Answers requests: the handler's result goes to the queue in `reply_to`, with the request's `correlation_id`,
    /// before the request is acknowledged; a repeat gets the stored result. Off by default. A handler without a
    /// result, and one that gives up, answer nothing.
    pub const fn replies(mut self, replies: bool) -> Self {
        self.replies = replies;
        self
    }

    /// What an `amqps` address is trusted by, and what the client shows. To log in by that certificate, the address
    /// has `auth_mechanism=external`.
    pub fn tls(mut self, tls: Tls) -> Self {
        self.tls = tls;
        self
    }

    /// Checks the settings.
    ///
    /// # Errors
    /// When one is missing or outside its bounds, or needs a feature of this crate that is not turned on. The error
    /// names the field, and never shows the address, which holds a password.
    pub fn build(self) -> Result<AmqpConfig, InvalidSetting> {
        let Self { address, login, queue, limits, name, queues, delays, order_key, replies, tls } = self;
        let within = InvalidSetting::unless_within::<Duration>;
        InvalidSetting::unless_within("prefetch", &limits.prefetch, 1..=u16::MAX)?;
        within("connect_timeout", &limits.connect, SECOND..=SECOND * 300)?;
        within("close", &limits.close, SECOND..=SECOND * 600)?;
        within("consumer_timeout", &limits.consumer_timeout, SECOND..=SECOND * 86_400 * 365)?;
        if queue.trim().len() != queue.len() || queue.is_empty() || queue.contains('\0') {
            let problem = format!("must be a name without space around it, not {queue:?}");
            return Err(InvalidSetting::new("queue", problem));
        }
        if queue.len() > MAX_NAME {
            let problem = format!("must have at most {MAX_NAME} bytes, not {}", queue.len());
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
        let tls = address.read_parameters(tls)?;
        crate::client::tls::check(&tls, address.is_encrypted())?;
        let delays = delays.or_else(|| queues.is_some().then(Delays::default));
        delays.iter().try_for_each(|delays| delays.check(queues.as_ref()))?;
        Ok(AmqpConfig {
            address,
            login,
            queue: queue.into(),
            limits,
            name,
            queues,
            delays,
            order_key,
            replies,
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

/// A name that was checked to fit.
pub(crate) fn short(text: &str) -> ShortString {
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
        assert!(problem(good().prefetch(0)).starts_with("prefetch must lie between 1 and 65535"));
        assert!(problem(good().close(Duration::ZERO)).starts_with("close must lie"));
        for queue in ["", " orders", "a\0"] {
            assert!(problem(AmqpConfig::builder("amqp://localhost", queue)).starts_with("queue must be"));
        }
        assert!(problem(AmqpConfig::builder("amqp://localhost", "q".repeat(221))).contains("at most 220"));
        let config = good().consumer_timeout(SECOND * 60).build().unwrap();
        assert!(config.check_max_run(SECOND * 59).is_ok());
        let error = config.check_max_run(SECOND * 60).unwrap_err().to_string();
        assert_eq!(error, "max_run must stay below the broker's consumer_timeout of 60s, and is 60s");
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
