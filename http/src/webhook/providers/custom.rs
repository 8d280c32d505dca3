//! What a provider of one's own is made of. The presets are made of the same.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use einmal::{Clock, InvalidSetting};
use futures_util::future::BoxFuture;
use http::{HeaderName, HeaderValue, Method};
use memchr::memmem;

use super::{AsyncCheck, Check, DAY, Provider};
use crate::replay::CREDENTIALS;
use crate::webhook::events::warn_if_batch_has_one_id;
use crate::webhook::{Answer, Refused, Verified, Webhook};

impl Provider {
    /// Any other sender. `check` says what a webhook is, or why it is refused; nothing is claimed before.
    /// [`Webhook::is_signed`] and [`Webhook::is_equal`] compare as it must be done. `name`, 1 to 23 bytes without `/`, is
    /// a part of every key.
    ///
    /// Where one webhook can hold several events, `check` must say so: see [`Webhook::events`].
    pub fn custom(
        name: impl Into<Arc<str>>,
        check: impl Fn(&Webhook<'_>) -> Result<Verified, Refused> + Send + Sync + 'static,
    ) -> Self {
        let custom = Self::with_check(name, move |provider, webhook| {
            check(webhook).inspect(|verified| warn_if_batch_has_one_id(&provider.name, verified, webhook.body))
        });
        custom.with_generous_limits()
    }

    /// As [`custom`](Self::custom), with a check that can wait: for a key, or for a tenant's secret. Where it gets none it
    /// returns [`Refused::Unavailable`], and the sender gets a 503. So it does when the check takes more than 10 s.
    ///
    /// ```
    /// use einmal_http::webhook::{Provider, Refused, Verified, Webhook};
    ///
    /// # async fn current_token() -> std::io::Result<String> { Ok("hush".to_owned()) }
    /// let provider = Provider::custom_async("acme", |webhook| {
    ///     Box::pin(async move {
    ///         let token = current_token().await.map_err(|_| Refused::Unavailable)?;
    ///         if !Webhook::is_equal(token.as_bytes(), webhook.header("acme-token")?.as_bytes()) {
    ///             return Err(Refused::Signature);
    ///         }
    ///         Ok(Verified::Event(webhook.id_at("/id")))
    ///     })
    /// });
    /// let provider = provider.secret_header("acme-token");
    /// # drop(provider);
    /// ```
    pub fn custom_async(
        name: impl Into<Arc<str>>,
        check: impl for<'a> Fn(&'a Webhook<'a>) -> BoxFuture<'a, Result<Verified, Refused>>
        + Send
        + Sync
        + 'static,
    ) -> Self {
        Self::new(name, Check::AsyncCheck(Arc::new(CustomCheck(check)))).with_generous_limits()
    }

    /// The most that known senders do: Adyen, and Pub/Sub.
    fn with_generous_limits(self) -> Self {
        Self { max_body: 10 << 20, ..self }.repeats_for(30 * DAY)
    }

    /// Answers the handshake that its sender makes by another method than POST, mostly GET. `response` gets the request
    /// without its body, and must check who asks. Nothing is claimed. For one by POST see [`Verified::Handshake`].
    #[must_use]
    pub fn handshake(
        mut self,
        method: Method,
        response: impl Fn(&Webhook<'_>) -> Result<Answer, Refused> + Send + Sync + 'static,
    ) -> Self {
        self.handshakes.retain(|(other, _)| *other != method);
        self.handshakes.push((method, Arc::new(response)));
        self
    }

    /// What tells its sender that it need not send a webhook again: a 2xx. By default 200 without a body.
    #[must_use]
    pub fn received(mut self, response: Answer) -> Self {
        self.received = response;
        self
    }

    /// Whether its sender sends a webhook again after a 503. By default it does.
    #[must_use]
    pub const fn comes_back(mut self, comes_back: bool) -> Self {
        self.comes_back = comes_back;
        self
    }

    /// For how long its sender sends an event again; 30 days for a custom provider. Unless the policy sets the retention,
    /// that is a day longer, and at least 7 days.
    #[must_use]
    pub const fn repeats_for(mut self, time: Duration) -> Self {
        self.repeats_for = time;
        self
    }

    /// The sender reads the answer: it gets what the handler returns, as this content type, and a repeat the same.
    #[must_use]
    pub const fn reading(mut self, content_type: &'static str) -> Self {
        self.reads = Some(content_type);
        self
    }

    /// The sender needs nothing of what the handler returns: for an endpoint that gets only Slack's events, or only
    /// Twilio's status callbacks.
    #[must_use]
    pub const fn not_reading(mut self) -> Self {
        self.reads = None;
        self
    }

    /// This header holds a secret: no handler and no dead letter gets it. So it is with `authorization` and `cookie`.
    #[must_use]
    pub fn secret_header(mut self, name: &'static str) -> Self {
        self.secret_headers.push(name);
        self
    }

    /// This parameter of the query holds a secret. No handler and no dead letter gets the query, but a proxy can copy it
    /// into a header, such as `x-original-url`: they get no header that has `name=` in it.
    #[must_use]
    pub fn secret_query(mut self, name: &'static str) -> Self {
        self.secret_queries.push(format!("{name}="));
        self
    }

    /// Whether a header may go on to handlers and into dead letters.
    pub(in crate::webhook) fn may_forward(&self, name: &HeaderName, value: &HeaderValue) -> bool {
        let is_copied = |query: &String| memmem::find(value.as_bytes(), query.as_bytes()).is_some();
        !(CREDENTIALS.contains(name)
            || self.secret_headers.iter().any(|secret| secret.eq_ignore_ascii_case(name.as_str()))
            || self.secret_queries.iter().any(is_copied))
    }

    pub(in crate::webhook) fn check_settings(&self) -> Result<(), InvalidSetting> {
        if self.name.contains('/') {
            return Err(InvalidSetting::new("provider", "must have a name without `/`"));
        }
        if !self.received.status.is_success() {
            let problem = format!("must have a status of 200 to 299, not {}", self.received.status.as_u16());
            return Err(InvalidSetting::new("received", problem));
        }
        if self.handshakes.iter().any(|(method, _)| method == Method::POST) {
            let problem = "can't be by POST: let the check return `Verified::Handshake`";
            return Err(InvalidSetting::new("handshake", problem));
        }
        Ok(())
    }
}

struct CustomCheck<F>(F);

#[async_trait]
impl<F> AsyncCheck for CustomCheck<F>
where
    F: for<'a> Fn(&'a Webhook<'a>) -> BoxFuture<'a, Result<Verified, Refused>> + Send + Sync,
{
    async fn check(&self, provider: &Provider, webhook: &Webhook<'_>, _: &dyn Clock) -> Result<Verified, Refused> {
        (self.0)(webhook).await.inspect(|verified| warn_if_batch_has_one_id(&provider.name, verified, webhook.body))
    }
}
