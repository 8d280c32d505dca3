//! `Provider`, which describes how a webhook sender signs its requests and where it puts the event ID. A preset is a
//! constructor for one well-known sender. The simple presets are here, and the others have a module each.
//!
//! GitHub, Shopify and Twilio do not sign their IDs. A hash of the body is no substitute, because it would merge two
//! distinct events with equal bodies.

mod adyen;
#[cfg(feature = "webhook-keys")]
mod certificate;
mod custom;
mod discord;
mod event_grid;
mod hubspot;
pub(super) mod ids;
mod legacy_json;
mod meta;
#[cfg(feature = "webhook-keys")]
mod paypal;
mod pubsub;
pub(super) mod repaired_json;
#[cfg(feature = "webhook-keys")]
mod sendgrid;
#[cfg(feature = "webhook-keys")]
mod sns;
mod standard;
mod token;
mod twilio;
mod zoom;

#[cfg(feature = "webhook-destination")]
pub(super) use standard::signing_keys;

pub(super) use legacy_json::hides_member;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use einmal::connect::{trimmed, unquoted};
use einmal::{Clock, InvalidSetting, MissingIdPolicy};
use http::{Method, StatusCode};

use self::ids::hash;
use super::comparison::Comparison;
use super::response::Answer;
use super::verify::{Keys, Refused, Verified, Webhook, decode_base64, decode_hex};
use crate::timeout::with_timeout;

pub(super) const HOUR: Duration = Duration::from_secs(3600);
pub(super) const DAY: Duration = Duration::from_secs(24 * 3600);

/// How long Svix and Paddle allow a manual resend. No other preset's sender repeats an event later.
pub(super) const LONGEST_RESEND: Duration = Duration::from_secs(90 * 24 * 3600);

/// The timeout for an async check. Few senders wait longer, and any unauthenticated request can start a check.
pub(super) const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// The function that verifies a webhook and extracts its events.
#[derive(Clone)]
enum Check {
    Immediate(Arc<Immediate>),
    AsyncCheck(Arc<dyn AsyncCheck>),
}

type Immediate = dyn Fn(&Provider, &Webhook<'_>) -> Result<Verified, Refused> + Send + Sync;

#[async_trait]
trait AsyncCheck: Send + Sync {
    async fn check(
        &self,
        provider: &Provider,
        webhook: &Webhook<'_>,
        clock: &dyn Clock,
    ) -> Result<Verified, Refused>;
}

type Handshake = dyn Fn(&Webhook<'_>) -> Result<Answer, Refused> + Send + Sync;

/// Describes a webhook sender: how to verify its requests, and how to identify its events.
///
/// Every preset accepts several secrets to allow rotation, and a webhook is valid if any of them matches. Whitespace
/// and quotes around a secret are ignored. `Debug` does not show secrets.
///
/// ```no_run
/// use einmal_http::webhook::{Provider, WebhookReceiver};
///
/// let stripe = Provider::stripe([std::env::var("STRIPE_WEBHOOK_SECRET")?])?;
/// let builder = WebhookReceiver::builder(stripe, "payments");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct Provider {
    pub(super) name: Arc<str>,
    pub(super) keys: Keys,
    tolerance: Duration,
    /// The acknowledgement that stops the sender from redelivering.
    pub(crate) received: Answer,
    /// How long the sender can deliver an event again, by itself or on request.
    pub(crate) repeats_for: Duration,
    /// Whether the sender redelivers after a 503.
    pub(crate) comes_back: bool,
    pub(crate) max_body: usize,
    /// `None` if a known ID is a duplicate whatever its content.
    pub(super) comparison: Option<Comparison>,
    body_as_id: bool,
    /// JSON pointers to the fields that replace the ID from `check`.
    pub(super) id_fields: Option<Vec<String>>,
    pub(super) missing_id: MissingIdPolicy,
    /// Whether a call of `id_from_fields` has replaced other fields.
    has_replaced_id_fields: bool,
    /// Whether one of `or_body_as_id` and `or_at_least_once` has replaced the other.
    has_replaced_fallback: bool,
    strict_json: bool,
    /// The minute in which the warning about a fallback ID was last logged. See `legacy_json`.
    warned_in_minute: Arc<AtomicU64>,
    has_warned_of_envelope: Arc<AtomicBool>,
    /// The content type of the response body that the sender reads, or `None` if it ignores the handler's result.
    pub(crate) result_content_type: Option<&'static str>,
    pub(super) cloud_events: bool,
    /// Handshakes that use a method other than POST.
    pub(super) handshakes: Vec<(Method, Arc<Handshake>)>,
    secret_headers: Vec<&'static str>,
    /// Whether it is unknown which headers authenticate the sender, so that their names must tell.
    pub(super) guesses_secret_headers: bool,
    /// Query parameters that hold secrets, each in the form `name=`.
    secret_queries: Vec<String>,
    check: Check,
}

impl fmt::Debug for Provider {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("Provider");
        debug.field("name", &self.name).field("received", &self.received.status);
        debug.field("repeats_for", &self.repeats_for).field("comes_back", &self.comes_back);
        debug.finish_non_exhaustive()
    }
}

impl Provider {
    /// Creates a provider for Stripe, from the endpoint's `whsec_…` secrets. The event ID is the body's `id`.
    ///
    /// IDs are retained for 31 days by default, because Stripe allows a manual resend for 30.
    ///
    /// Stripe can create two events for one change. If that matters, compare the objects that the events refer to.
    ///
    /// # Errors
    /// Fails if there is no secret, or a secret is empty.
    pub fn stripe<T: AsRef<str>>(secrets: impl IntoIterator<Item = T>) -> Result<Self, InvalidSetting> {
        let stripe = Self::with_secrets("stripe", secrets, |provider, webhook| {
            let signature = SignatureHeader::from_header(webhook, "stripe-signature", ',')?;
            let time = signature.first("t")?;
            webhook.signed_at(time, signature.header, provider.tolerance)?;
            provider.check_hmac(
                signature.all("v1").filter_map(decode_hex),
                &[time.as_bytes(), b".", webhook.body],
            )?;
            Ok(Verified::Event(webhook.id_at("/id")))
        })?;
        Ok(stripe.repeats_for(30 * DAY))
    }

    /// Creates a provider for GitHub. The event ID consists of `x-github-hook-id` and `x-github-delivery`.
    ///
    /// GitHub redelivers only on manual request, so it requires `accept` mode. A redelivery keeps its ID.
    /// [`Context::json`](einmal::Context::json) also reads its form-encoded payloads.
    ///
    /// GitHub signs neither these headers nor a timestamp, so anyone who captures a webhook can replay it as a new
    /// event.
    ///
    /// # Errors
    /// Fails if there is no secret, or a secret is empty.
    pub fn github<T: AsRef<str>>(secrets: impl IntoIterator<Item = T>) -> Result<Self, InvalidSetting> {
        let github = Self::with_secrets("github", secrets, |provider, webhook| {
            let signature = webhook.header("x-hub-signature-256")?;
            provider.check_hmac(signature.strip_prefix("sha256=").and_then(decode_hex), &[webhook.body])?;
            // Two apps can get the same delivery ID with different content, so include the hook ID.
            let hook = webhook.header("x-github-hook-id").unwrap_or_default();
            Ok(Verified::Event(webhook.header("x-github-delivery").ok().map(|id| format!("{hook}/{id}"))))
        })?;
        Ok(Self { max_body: 25 << 20, ..github }.comes_back(false))
    }

    /// Creates a provider for Shopify. The event ID is `x-shopify-webhook-id`. Shopify signs neither the ID nor a
    /// timestamp.
    ///
    /// The headers `shopify-hmac-sha256` and `shopify-webhook-id` of Shopify's newer deliveries are accepted too.
    ///
    /// # Errors
    /// Fails if there is no secret, or a secret is empty.
    pub fn shopify<T: AsRef<str>>(secrets: impl IntoIterator<Item = T>) -> Result<Self, InvalidSetting> {
        let shopify = Self::with_secrets("shopify", secrets, |provider, webhook| {
            let signature = header_or_newer(webhook, "x-shopify-hmac-sha256", "shopify-hmac-sha256")?;
            provider.check_hmac(decode_base64(signature), &[webhook.body])?;
            let id = header_or_newer(webhook, "x-shopify-webhook-id", "shopify-webhook-id");
            Ok(Verified::Event(id.ok().map(str::to_owned)))
        })?;
        Ok(shopify.repeats_for(4 * HOUR))
    }

    /// Creates a provider for Slack. The event ID is the body's `event_id`. `url_verification` and the unsigned
    /// `ssl_check` are handled without calling the handler.
    ///
    /// Commands and interactions have no ID: see [`or_body_as_id`](Provider::or_body_as_id). They use the handler's
    /// result, whereas events do not: see [`not_reading`](Provider::not_reading).
    ///
    /// [`Context::json`](einmal::Context::json) also reads Slack's form-encoded `payload` field.
    ///
    /// # Errors
    /// Fails if there is no secret, or a secret is empty.
    pub fn slack<T: AsRef<str>>(secrets: impl IntoIterator<Item = T>) -> Result<Self, InvalidSetting> {
        let slack = Self::with_secrets("slack", secrets, |provider, webhook| {
            if is_ssl_check(webhook.body) {
                return Ok(Verified::Handshake(Answer::empty(StatusCode::OK)));
            }
            let time = webhook.header("x-slack-request-timestamp")?;
            webhook.signed_at(time, "x-slack-request-timestamp", provider.tolerance)?;
            let signature = webhook.header("x-slack-signature")?.strip_prefix("v0=").and_then(decode_hex);
            provider.check_hmac(signature, &[b"v0:", time.as_bytes(), b":", webhook.body])?;
            match (webhook.member("type").as_deref(), webhook.member("challenge")) {
                (Some("url_verification"), Some(challenge)) => Ok(Verified::Challenge(challenge)),
                _ => Ok(Verified::Event(webhook.id_at("/event_id"))),
            }
        })?;
        Ok(slack.reading("application/json").repeats_for(Duration::from_secs(360)))
    }

    /// Creates a provider for Square. The event ID is the body's `event_id`. `url` is signed, so it must match the
    /// URL configured in Square byte for byte.
    ///
    /// # Errors
    /// Fails if there is no secret, or a secret is empty.
    pub fn square<T: AsRef<str>>(
        keys: impl IntoIterator<Item = T>,
        url: impl Into<String>,
    ) -> Result<Self, InvalidSetting> {
        let url = trimmed(&url.into()).to_owned();
        let square = Self::with_secrets("square", keys, move |provider, webhook| {
            let signature = decode_base64(webhook.header("x-square-hmacsha256-signature")?);
            provider.check_hmac(signature, &[url.as_bytes(), webhook.body])?;
            Ok(Verified::Event(webhook.id_at("/event_id")))
        })?;
        Ok(square.repeats_for(DAY))
    }

    /// Creates a provider for Paddle Billing. The event ID is the body's `event_id`, which a manual replay keeps. As
    /// in Paddle's own libraries, a signature may be at most 5 s old: see [`tolerance`](Provider::tolerance).
    ///
    /// IDs are retained for 91 days by default, because Paddle allows a replay for 90.
    ///
    /// # Errors
    /// Fails if there is no secret, or a secret is empty.
    pub fn paddle<T: AsRef<str>>(secrets: impl IntoIterator<Item = T>) -> Result<Self, InvalidSetting> {
        let paddle = Self::with_secrets("paddle", secrets, |provider, webhook| {
            let signature = SignatureHeader::from_header(webhook, "paddle-signature", ';')?;
            let time = signature.first("ts")?;
            webhook.signed_at(time, signature.header, provider.tolerance)?;
            provider.check_hmac(
                signature.all("h1").filter_map(decode_hex),
                &[time.as_bytes(), b":", webhook.body],
            )?;
            Ok(Verified::Event(webhook.id_at("/event_id")))
        })?;
        Ok(paddle.tolerance(Duration::from_secs(5)).repeats_for(LONGEST_RESEND))
    }

    fn with_check(
        name: impl Into<Arc<str>>,
        check: impl Fn(&Self, &Webhook<'_>) -> Result<Verified, Refused> + Send + Sync + 'static,
    ) -> Self {
        Self::new(name, Check::Immediate(Arc::new(check)))
    }

    fn new(name: impl Into<Arc<str>>, check: Check) -> Self {
        Self {
            name: name.into(),
            keys: Keys::default(),
            tolerance: Duration::from_secs(300),
            received: Answer::empty(StatusCode::OK),
            repeats_for: 3 * DAY,
            comes_back: true,
            max_body: 1 << 20,
            comparison: None,
            body_as_id: false,
            id_fields: None,
            missing_id: MissingIdPolicy::DeadLetter,
            has_replaced_id_fields: false,
            has_replaced_fallback: false,
            strict_json: false,
            warned_in_minute: Arc::default(),
            has_warned_of_envelope: Arc::default(),
            result_content_type: None,
            cloud_events: false,
            handshakes: Vec::new(),
            secret_headers: Vec::new(),
            guesses_secret_headers: false,
            secret_queries: Vec::new(),
            check,
        }
    }

    pub(super) fn with_secrets<T: AsRef<str>>(
        name: &str,
        secrets: impl IntoIterator<Item = T>,
        check: impl Fn(&Self, &Webhook<'_>) -> Result<Verified, Refused> + Send + Sync + 'static,
    ) -> Result<Self, InvalidSetting> {
        let mut provider = Self::with_check(name, check);
        for secret in secrets {
            // Also keep the untrimmed secret, which might really end in a space.
            let variants = [unquoted(secret.as_ref()), trimmed(secret.as_ref()), secret.as_ref()];
            provider.keys.secrets.extend(variants.map(Vec::from));
        }
        provider.keys.secrets.dedup();
        provider.validate_keys()
    }

    /// Checks that there is a key and that no secret is empty. Anyone could sign with an empty secret.
    fn validate_keys(self) -> Result<Self, InvalidSetting> {
        let none = self.keys.secrets.is_empty() && self.keys.public.is_empty();
        if none || self.keys.secrets.iter().any(Vec::is_empty) {
            return Err(InvalidSetting::new("secrets", "of the webhook provider must be set and not empty"));
        }
        Ok(self)
    }

    /// Sets how far a signature's timestamp may differ from this server's clock, in either direction. The default is
    /// 5 min, unless the preset documents another value. GitHub, Shopify, Square, Twilio, Meta, Adyen and Event Grid
    /// sign no timestamp.
    #[must_use]
    pub const fn tolerance(mut self, tolerance: Duration) -> Self {
        self.tolerance = tolerance;
        self
    }

    /// Builds each event's ID from [several fields](einmal::IdSource::json_fields) of its JSON or form, instead of using
    /// the provider's own ID. An event that lacks one of them has no usable ID. If the provider
    /// [splits the body](Webhook::events), the fields are read from each event alone.
    ///
    /// This changes the IDs, so an event that was handled earlier runs again if it is redelivered. It can't be combined
    /// with [`or_body_as_id`](Self::or_body_as_id). Pass all fields in one call.
    ///
    /// ```
    /// # use einmal_http::webhook::Provider;
    /// // `{"order": 42, "event": "shipped"}` has the ID `42/shipped`.
    /// let provider = Provider::shopify(["secret"])?.id_from_fields(["/order", "/event"]);
    /// # Ok::<(), einmal::InvalidSetting>(())
    /// ```
    #[doc(alias("composite", "compound"))]
    #[must_use]
    pub fn id_from_fields(mut self, pointers: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        let fields = Some(pointers.into_iter().map(|pointer| pointer.as_ref().to_owned()).collect());
        self.has_replaced_id_fields |= self.id_fields.is_some() && self.id_fields != fields;
        self.id_fields = fields;
        self
    }

    /// Uses the SHA-256 of the body as the ID of an event that has none. If the body has [several
    /// events](Webhook::events), each event's payload is hashed without the rest of the body, and the provider warns
    /// once if there is such a rest.
    ///
    /// Two events with identical bytes then count as duplicates, and **the second is lost**. Use this only if every
    /// body from the sender is unique. It does not apply to CloudEvents.
    #[must_use]
    pub const fn or_body_as_id(mut self) -> Self {
        self.has_replaced_fallback |= matches!(self.missing_id, MissingIdPolicy::AtLeastOnce);
        (self.body_as_id, self.missing_id) = (true, MissingIdPolicy::DeadLetter);
        self
    }

    /// Gives each delivery of an event without an ID its own ID, so that **a sender's retry runs again**. Use this if
    /// different events have equal bodies, as Mollie's do, and let the handler fetch the current state.
    ///
    /// In `accept` mode, the event keeps its ID through retries, dead letters and redrives. In `wait` mode, each
    /// request is a first attempt. It can't be combined with [`or_body_as_id`](Self::or_body_as_id).
    #[must_use]
    pub const fn or_at_least_once(mut self) -> Self {
        self.has_replaced_fallback |= self.body_as_id;
        (self.body_as_id, self.missing_id) = (false, MissingIdPolicy::AtLeastOnce);
        self
    }

    /// Checks that one of `signatures` is the HMAC-SHA256 of the concatenated `parts` under one of the secrets.
    fn check_hmac(
        &self,
        signatures: impl IntoIterator<Item = Vec<u8>>,
        parts: &[&[u8]],
    ) -> Result<(), Refused> {
        let mut signatures = signatures.into_iter().take(MAX_SIGNATURES);
        let is_valid = signatures.any(|signature| self.keys.verify_hmac_sha256(parts, &signature));
        if is_valid { Ok(()) } else { Err(Refused::Signature) }
    }

    /// Runs the provider's check, and fills in missing IDs if `or_body_as_id` is set.
    async fn run_check(&self, webhook: &Webhook<'_>, clock: &dyn Clock) -> Result<Verified, Refused> {
        let mut verified = match &self.check {
            Check::Immediate(check) => check(self, webhook)?,
            Check::AsyncCheck(check) => with_timeout(clock, CHECK_TIMEOUT, check.check(self, webhook, clock))
                .await
                .ok_or(Refused::Unavailable)??,
        };
        if self.body_as_id {
            match &mut verified {
                Verified::Event(id @ None) if self.may_hash_body(webhook) => *id = Some(hash(webhook.body)),
                Verified::Events(events) if events.iter().any(|event| event.id.is_none()) => {
                    self.warn_of_envelope(webhook, events);
                    let without = events.iter_mut().filter(|event| event.id.is_none());
                    without.for_each(|event| event.id = Some(hash(&event.payload)));
                }
                _ => {}
            }
        }
        Ok(verified)
    }

    /// Warns only once, because the setting is right if each event has something unique.
    fn warn_of_envelope(&self, webhook: &Webhook<'_>, events: &[super::Event]) {
        if let Some((first, last)) = events.first().zip(events.last())
            && einmal::__private::has_envelope(webhook.body, &first.payload, &last.payload)
            && !self.has_warned_of_envelope.swap(true, Ordering::Relaxed)
        {
            tracing::warn!(
                provider = &*self.name,
                "`or_body_as_id` hashes each event and leaves out their envelope, so an event that differs from an \
                 earlier one only in its envelope, such as in a time, is dropped as a duplicate. Give each event an \
                 ID that includes a field of the envelope, which `Webhook::id_at` reads"
            );
        }
    }
}

/// Reads `newer` only if the header `name` is absent, so that a webhook with both keeps its stored ID.
fn header_or_newer<'a>(
    webhook: &'a Webhook<'_>,
    name: &'static str,
    newer: &'static str,
) -> Result<&'a str, Refused> {
    let has_only_newer = !webhook.headers.contains_key(name) && webhook.headers.contains_key(newer);
    webhook.header(if has_only_newer { newer } else { name })
}

/// Returns whether `body` is the form with which Slack tests a certificate. It may have no other field than `token`,
/// because the text of a JSON event can contain `&ssl_check=1&`.
fn is_ssl_check(body: &[u8]) -> bool {
    let mut fields = body.split(|byte| *byte == b'&').filter(|field| !field.starts_with(b"token="));
    fields.next().is_some_and(|field| field == b"ssl_check=1") && fields.next().is_none()
}

/// Decodes each of `texts` with `read`, after removing quotes and all whitespace. Fails if `texts` is empty, or if a
/// text is empty or invalid.
fn decode_all<T: AsRef<str>, K>(
    field: &'static str,
    texts: impl IntoIterator<Item = T>,
    problem: &'static str,
    read: impl Fn(&str) -> Option<K>,
) -> Result<Vec<K>, InvalidSetting> {
    let missing = || InvalidSetting::new(field, "of the webhook provider must be set and not empty");
    let one = |text: T| match unquoted(text.as_ref()).split_whitespace().collect::<String>() {
        text if text.is_empty() => Err(missing()),
        text => read(&text).ok_or_else(|| InvalidSetting::new(field, problem)),
    };
    let all = texts.into_iter().map(one).collect::<Result<Vec<K>, _>>()?;
    if all.is_empty() { Err(missing()) } else { Ok(all) }
}

/// The maximum number of signatures checked per webhook. Each check hashes the whole body, and anyone can send
/// signatures. A sender that is rotating its secret sends two.
pub(super) const MAX_SIGNATURES: usize = 8;

/// A header of the form `t=1,v1=ab,v1=cd`.
struct SignatureHeader<'a> {
    header: &'static str,
    text: &'a str,
    separator: char,
}

impl<'a> SignatureHeader<'a> {
    fn from_header(webhook: &'a Webhook<'_>, header: &'static str, separator: char) -> Result<Self, Refused> {
        Ok(Self { header, text: webhook.header(header)?, separator })
    }

    fn all(&self, name: &str) -> impl Iterator<Item = &'a str> {
        let pairs = self.text.split(self.separator).filter_map(|pair| pair.trim().split_once('='));
        pairs.filter(move |(key, _)| *key == name).map(|(_, value)| value)
    }

    fn first(&self, name: &str) -> Result<&'a str, Refused> {
        self.all(name).next().ok_or(Refused::Header(self.header))
    }
}
