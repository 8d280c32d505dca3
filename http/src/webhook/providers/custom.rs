//! Custom providers, and the builder methods that customize any provider. The presets use the same methods.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use einmal::{Clock, InvalidSetting};
use futures_util::future::BoxFuture;
use http::{HeaderName, HeaderValue, Method};
use memchr::memmem;

use super::ids::is_pointer;
use super::{AsyncCheck, Check, DAY, Provider};
use crate::replay::CREDENTIALS;
use crate::webhook::comparison::Comparison;
use crate::webhook::events::warn_if_batch_has_one_id;
use crate::webhook::{Answer, Refused, Verified, Webhook};

/// A header of a custom provider is secret if its name contains one of these. A `HeaderName` is always in lower case.
const SECRET_WORDS: [&str; 6] = ["token", "secret", "password", "api-key", "api_key", "apikey"];

impl Provider {
    /// Creates a provider for a sender that has no preset.
    ///
    /// `check` verifies a webhook and returns its event ID, or the reason for refusing it. Nothing is claimed before
    /// it succeeds. Use [`Webhook::is_signed`] and [`Webhook::is_equal`] for constant-time comparisons. `name`
    /// becomes part of every key, and must be 1 to 23 bytes without `/`.
    ///
    /// If a webhook can contain several events, `check` must split it: see [`Webhook::events`].
    pub fn custom(
        name: impl Into<Arc<str>>,
        check: impl Fn(&Webhook<'_>) -> Result<Verified, Refused> + Send + Sync + 'static,
    ) -> Self {
        let custom = Self::with_check(name, move |provider, webhook| {
            check(webhook)
                .inspect(|verified| warn_if_batch_has_one_id(&provider.name, verified, webhook.body))
        });
        custom.with_custom_defaults()
    }

    /// Like [`custom`](Self::custom), but with an async check, which can fetch a key. For a tenant's secret, use
    /// [`WebhookReceiver::per_tenant`](crate::webhook::WebhookReceiver::per_tenant).
    ///
    /// If that fails, return [`Refused::Unavailable`], and the sender gets 503. The sender also gets 503 if the check
    /// takes more than 10 s.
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
    /// # drop(provider);
    /// ```
    pub fn custom_async(
        name: impl Into<Arc<str>>,
        check: impl for<'a> Fn(&'a Webhook<'a>) -> BoxFuture<'a, Result<Verified, Refused>>
        + Send
        + Sync
        + 'static,
    ) -> Self {
        Self::new(name, Check::AsyncCheck(Arc::new(CustomCheck(check)))).with_custom_defaults()
    }

    /// Sets the defaults for an unknown sender. Its limits are generous: the message size of Pub/Sub and the redelivery
    /// period of Adyen.
    fn with_custom_defaults(self) -> Self {
        Self { max_body: 10 << 20, comparison: Some(Comparison::Json), guesses_secret_headers: true, ..self }
            .repeats_for(30 * DAY)
    }

    /// Handles a handshake that the sender makes with a method other than POST, usually GET.
    ///
    /// `response` gets the request without its body, and must authenticate it. Nothing is claimed. For a handshake by
    /// POST, see [`Verified::Handshake`].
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

    /// Sets the acknowledgement: the response that tells the sender that a webhook was received, so that it stops
    /// redelivering. It must be a 2xx. The default is 200 without a body.
    #[doc(alias = "acknowledgement")]
    #[must_use]
    pub fn received(mut self, response: Answer) -> Self {
        self.received = response;
        self
    }

    /// Sets whether the sender retries a webhook after a 503. The default is `true`. A sender that neither retries nor
    /// [reads](Self::reading) the handler's result requires `accept` mode.
    #[doc(alias = "retries")]
    #[must_use]
    pub const fn comes_back(mut self, comes_back: bool) -> Self {
        self.comes_back = comes_back;
        self
    }

    /// Sets the sender's retry window: how long it can deliver an event again, including manual resends. The default
    /// for a custom provider is 30 days. Unless the receiver's [policy](crate::webhook::WebhookReceiverBuilder::policy)
    /// sets a retention, the retention is one day longer than this window, and at least 8 days.
    #[doc(alias = "retry_window")]
    #[must_use]
    pub const fn repeats_for(mut self, time: Duration) -> Self {
        self.repeats_for = time;
        self
    }

    /// Declares that the sender reads the handler's result. The result is sent as the response body, with this
    /// content type. Duplicates get the same body.
    #[doc(alias = "respond_with_result")]
    #[must_use]
    pub const fn reading(mut self, content_type: &'static str) -> Self {
        self.result_content_type = Some(content_type);
        self
    }

    /// Declares that the sender ignores the handler's result. Use this for an endpoint that receives only Slack
    /// events or only Twilio status callbacks.
    #[doc(alias = "ignore_result")]
    #[must_use]
    pub const fn not_reading(mut self) -> Self {
        self.result_content_type = None;
        self
    }

    /// Marks a header as secret, so that it is not passed to handlers or dead letters. `authorization` and `cookie`
    /// are always secret. For a [custom](Self::custom) provider, so is a header whose name contains `token`, `secret`,
    /// `password` or `api-key`, also when spelled `api_key` or `apikey`.
    #[must_use]
    pub fn secret_header(mut self, name: &'static str) -> Self {
        self.secret_headers.push(name);
        self
    }

    /// Marks a query parameter as secret. Handlers and dead letters never get the query, but a proxy can copy it into
    /// a header such as `x-original-url`. Any header whose value contains `name=` is therefore removed.
    #[must_use]
    pub fn secret_query(mut self, name: &'static str) -> Self {
        self.secret_queries.push(format!("{name}="));
        self
    }

    /// Returns whether a header may be passed to handlers and dead letters.
    pub(in crate::webhook) fn may_forward(&self, name: &HeaderName, value: &HeaderValue) -> bool {
        let is_copied = |query: &String| memmem::find(value.as_bytes(), query.as_bytes()).is_some();
        let looks_secret = || SECRET_WORDS.into_iter().any(|word| name.as_str().contains(word));
        !(CREDENTIALS.contains(name)
            || (self.guesses_secret_headers && looks_secret())
            || self.secret_headers.iter().any(|secret| secret.eq_ignore_ascii_case(name.as_str()))
            || self.secret_queries.iter().any(is_copied))
    }

    /// Returns whether `wait` mode would lose an event whose handler fails, and gain nothing in return.
    pub(in crate::webhook) const fn needs_accept_mode(&self) -> bool {
        !self.comes_back && self.result_content_type.is_none()
    }

    /// Refuses a setting for IDs that has no effect. A tenant's provider is not checked, because it is built for each
    /// request, and a refusal would then lose events instead of preventing the start.
    pub(in crate::webhook) fn check_nothing_is_discarded(&self) -> Result<(), InvalidSetting> {
        if self.has_replaced_id_fields {
            let problem = "is called twice, which would discard the first fields: pass all fields in one call. \
                Removing the first call keeps the stored IDs";
            return Err(InvalidSetting::new("id_from_fields", problem));
        }
        if self.has_replaced_fallback {
            let problem = "cannot be combined with `or_at_least_once`: remove one of them. Removing the earlier one \
                keeps the stored IDs";
            return Err(InvalidSetting::new("or_body_as_id", problem));
        }
        if self.body_as_id && self.cloud_events {
            let problem = "has no effect on CloudEvents, which are identified by `source` and `id`: remove it, which \
                keeps the stored IDs";
            return Err(InvalidSetting::new("or_body_as_id", problem));
        }
        Ok(())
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
            let problem = "cannot use POST; make the check return `Verified::Handshake`";
            return Err(InvalidSetting::new("handshake", problem));
        }
        let Some(fields) = &self.id_fields else { return Ok(()) };
        if fields.is_empty() || !fields.iter().all(|field| is_pointer(field)) {
            let problem = format!("must be JSON pointers such as `/data/object/id`, not {fields:?}");
            return Err(InvalidSetting::new("id_from_fields", problem));
        }
        if self.body_as_id {
            return Err(InvalidSetting::new(
                "id_from_fields",
                "cannot be combined with `or_body_as_id`: remove one of them",
            ));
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
    async fn check(
        &self,
        provider: &Provider,
        webhook: &Webhook<'_>,
        _: &dyn Clock,
    ) -> Result<Verified, Refused> {
        (self.0)(webhook)
            .await
            .inspect(|verified| warn_if_batch_has_one_id(&provider.name, verified, webhook.body))
    }
}
