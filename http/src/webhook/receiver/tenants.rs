//! Determines who has sent a request: the receiver's only provider, or a tenant whose provider is looked up.
//!
//! Invariant: Tenants share neither event IDs nor ordering keys.
//! Tested by `tenants_have_their_own_secrets_and_ids_in_both_modes`.

use std::collections::HashSet;
use std::error::Error;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use einmal::{Clock, Delivery, ErrorChain, Header, MessageId, NotNow};
use futures_util::future::BoxFuture;
use http::HeaderMap;
use tokio::sync::Semaphore;

use super::{
    EventId, ReceiverState, WebhookReceiver, WebhookReceiverBuilder, forwarded_headers, id_sources,
    refusal_problem, refusals, refuse,
};
use crate::problem::Problem;
use crate::timeout::with_timeout;
use crate::webhook::comparison::{self, Comparison};
use crate::webhook::providers::ids::qualified;
use crate::webhook::providers::{CHECK_TIMEOUT, LONGEST_RESEND, Provider};
use crate::webhook::verify::{Refused, Webhook};

/// The header in which a handler finds the verified tenant of a receiver [per tenant](WebhookReceiver::per_tenant).
/// That receiver removes a sender's own header of this name.
pub const TENANT_HEADER: &str = "webhook-tenant";

/// The number of tenants for which a receiver remembers that their sender retries.
const MAX_RETRYING: usize = 10_000;
/// The number of requests that may repeat their lookup at a time. Anyone can send them, and each holds its body.
const MAX_REPEATING: usize = 16;

type NameFn = dyn Fn(&Webhook<'_>) -> Option<String> + Send + Sync;
type LookupResult = Result<Option<Provider>, Box<dyn Error + Send + Sync>>;
type LookupFn = dyn Fn(String) -> BoxFuture<'static, LookupResult> + Send + Sync;

impl WebhookReceiver {
    /// Like [`builder`](Self::builder), for an endpoint on which each tenant has its own secret.
    ///
    /// `tenant` reads the tenant's name from the unverified request, and `provider` looks up its secret and returns
    /// any [`Provider`]. Both run for every request, and no secret is cached. The handler finds the name in the header
    /// [`TENANT_HEADER`].
    ///
    /// ```
    /// use einmal_http::webhook::{Provider, WebhookReceiver};
    ///
    /// # async fn secret_of(_: &str) -> std::io::Result<Option<String>> { Ok(None) }
    /// let builder = WebhookReceiver::per_tenant(
    ///     "payments",
    ///     |webhook| webhook.query("shop"),
    ///     |shop| async move {
    ///         let Some(secret) = secret_of(&shop).await? else { return Ok(None) };
    ///         Ok(Some(Provider::stripe([secret])?))
    ///     },
    /// );
    /// ```
    ///
    /// The sender gets 401 if either function returns `None`, and 503 if the lookup fails or takes more than 10 s. The
    /// lookup's error is logged, so keep secrets out of it. The warning about a refused webhook names its tenant if the
    /// lookup has found it.
    ///
    /// In `accept` mode, a failed lookup is repeated for up to 7 s, and the request then counts as
    /// [lost](crate::names::WEBHOOKS_LOST). Neither happens if an earlier lookup has shown that the tenant's sender
    /// retries. At most 16 requests repeat their lookup at a time, and none starts to during a drain. The others count
    /// as lost immediately. Return `None` for a malformed name, because an error would let anyone raise that count.
    ///
    /// The scope is `webhook:tenants/<endpoint>`, and event IDs and ordering keys start with `<tenant>/`. The name is
    /// therefore stored and logged, and the lookup should accept only one spelling of it.
    ///
    /// Unless you set a [fingerprint](WebhookReceiverBuilder::fingerprint), each event is compared as its tenant's
    /// provider compares it. The receiver records that in the event's header `webhook-compared-as`.
    ///
    /// The receiver's limits can't follow a provider that it does not know yet. By default, the retention is 91 days,
    /// [`max_body`](WebhookReceiverBuilder::max_body) is 10 MiB, and the [queue](WebhookReceiverBuilder::bound) has no
    /// reserve for senders that never retry.
    #[doc(alias = "multi_tenant")]
    pub fn per_tenant<Fut>(
        endpoint: impl Into<String>,
        tenant: impl Fn(&Webhook<'_>) -> Option<String> + Send + Sync + 'static,
        provider: impl Fn(String) -> Fut + Send + Sync + 'static,
    ) -> WebhookReceiverBuilder
    where
        Fut: Future<Output = Result<Option<Provider>, Box<dyn Error + Send + Sync>>> + Send + 'static,
    {
        let lookup: Box<LookupFn> = Box::new(move |name| Box::pin(provider(name)));
        let repeating = Semaphore::new(MAX_REPEATING);
        Tenants { name: Box::new(tenant), lookup, retrying: Mutex::default(), repeating }
            .into_builder(endpoint.into())
    }
}

pub(super) struct Tenants {
    name: Box<NameFn>,
    lookup: Box<LookupFn>,
    /// The tenants whose sender retries, according to their last lookup.
    retrying: Mutex<HashSet<String>>,
    /// Separate from the receiver's limit, so that unverified requests can't displace verified ones.
    pub(super) repeating: Semaphore,
}

pub(super) struct LookupError {
    pub(super) cause: NotNow,
    /// Whether another lookup would fail in the same way.
    pub(super) is_permanent: bool,
}

impl fmt::Debug for Tenants {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Tenants")
    }
}

impl Tenants {
    fn into_builder(self, endpoint: String) -> WebhookReceiverBuilder {
        // This provider supplies only the scope and the limits.
        let provider = Provider::custom("tenants", |_| Err(Refused::Signature)).repeats_for(LONGEST_RESEND);
        let mut builder =
            WebhookReceiver::builder(provider, endpoint).fingerprint(comparison::policy_of_tenants());
        builder.tenants = Some(Arc::new(self));
        builder
    }

    fn retrying(&self) -> MutexGuard<'_, HashSet<String>> {
        self.retrying.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn is_known_to_retry(&self, webhook: &Webhook<'_>) -> bool {
        (self.name)(webhook).is_some_and(|name| self.retrying().contains(&name))
    }

    fn remember(&self, name: &str, retries: bool) {
        let mut retrying = self.retrying();
        if !retries {
            retrying.remove(name);
        } else if retrying.len() < MAX_RETRYING {
            retrying.insert(name.to_owned());
        }
    }

    /// Returns `None` for an unknown tenant.
    pub(super) async fn look_up(
        &self,
        name: String,
        clock: &dyn Clock,
    ) -> Result<Option<Sender>, LookupError> {
        let failed = |cause: String| LookupError {
            cause: NotNow::new(format!("the lookup of the tenant {name:?} failed: {cause}")),
            is_permanent: false,
        };
        let found = with_timeout(clock, CHECK_TIMEOUT, (self.lookup)(name.clone()))
            .await
            .ok_or_else(|| failed(format!("no response within {CHECK_TIMEOUT:?}")))?
            .map_err(|error| failed(ErrorChain::new(&*error).to_string()))?;
        self.remember(&name, found.as_ref().is_some_and(|provider| provider.comes_back));
        let Some(provider) = found else { return Ok(None) };
        provider
            .check_settings()
            .map_err(|error| LookupError { is_permanent: true, ..failed(error.to_string()) })?;
        Ok(Some(Sender { provider: Arc::new(provider), tenant: Some(name) }))
    }
}

/// The sender of one request.
#[derive(Clone)]
pub(super) struct Sender {
    pub(super) provider: Arc<Provider>,
    pub(super) tenant: Option<String>,
}

impl Sender {
    /// Returns whom `webhook` claims to be from. It has yet to be verified.
    pub(super) async fn find(endpoint: &ReceiverState, webhook: &Webhook<'_>) -> Result<Self, Problem> {
        let found = Self::try_find(endpoint, webhook).await;
        found.unwrap_or_else(|error| Err(Self::lookup_problem(endpoint, &error.cause)))
    }

    /// Reports a failed lookup, and returns the problem for the sender.
    pub(super) fn lookup_problem(endpoint: &ReceiverState, not_now: &NotNow) -> Problem {
        refusals::report(endpoint, None, refusals::reason(Refused::Unavailable), not_now);
        refusal_problem(Refused::Unavailable)
    }

    /// Works like [`find`](Self::find), but leaves a failed lookup to the caller.
    pub(super) async fn try_find(
        endpoint: &ReceiverState,
        webhook: &Webhook<'_>,
    ) -> Result<Result<Self, Problem>, LookupError> {
        let Some(tenants) = &endpoint.tenants else {
            return Ok(Ok(Self { provider: Arc::clone(&endpoint.provider), tenant: None }));
        };
        let found = match (tenants.name)(webhook).filter(|name| MessageId::new(name).is_ok()) {
            Some(name) => tenants.look_up(name, &*endpoint.clock).await?,
            None => None,
        };
        let Some(sender) = found else {
            return Ok(Err(refuse(endpoint, None, Refused::Unexpected("tenant"))));
        };
        if sender.provider.result_content_type.is_some()
            && endpoint.accepts()
            && refusals::is_warning_due(endpoint, "reading")
        {
            tracing::warn!(
                endpoint = %endpoint.position,
                "a tenant's provider reads the handler's result, but accept mode only acknowledges: use wait mode, or \
                 call `not_reading`"
            );
        }
        // A tenant's provider is unknown at the start, and refusing its request now would lose the event for certain.
        if sender.provider.needs_accept_mode()
            && !endpoint.accepts()
            && refusals::is_warning_due(endpoint, "waiting")
        {
            tracing::warn!(
                endpoint = %endpoint.position,
                "a tenant's sender never retries, so wait mode loses its event whenever the handler fails: use accept mode"
            );
        }
        Ok(Ok(sender))
    }

    /// Returns the headers for handlers and dead letters.
    pub(super) fn headers(&self, headers: &HeaderMap) -> Vec<Header> {
        let mut headers = forwarded_headers(&self.provider, headers);
        if let Some(tenant) = &self.tenant {
            headers.retain(|(name, _)| &**name != TENANT_HEADER && &**name != comparison::HEADER);
            headers.push((TENANT_HEADER.into(), Some(tenant.clone().into())));
            headers.extend(self.provider.comparison.map(Comparison::header));
        }
        headers
    }

    /// Returns the ID that the provider gives `event`, with the tenant in front.
    pub(super) fn tenant_id(&self, event: &Delivery) -> Option<String> {
        qualified(self.tenant.as_deref()?, id_sources(&self.provider).identify(event).ok()?.as_str())
    }

    /// Replaces the ID of a tenant's `event`. It never keeps a usable ID that lacks the tenant.
    pub(super) fn qualify(&self, event: Delivery) -> Delivery {
        let is_too_long = event.original::<EventId>().is_some_and(|EventId(id)| id.len() > einmal::MAX_LEN);
        match self.tenant_id(&event) {
            Some(id) => event.with_original(EventId(id)),
            // An ID that is too long stays, so that the refusal names that cause.
            None if self.tenant.is_some() && !is_too_long => event.with_original(()),
            None => event,
        }
    }

    /// Prefixes `key`, so that one tenant's failing event holds no event of another.
    pub(super) fn ordering_key(&self, key: Bytes) -> Bytes {
        let Some(tenant) = self.tenant.as_ref().filter(|_| !key.is_empty()) else { return key };
        [tenant.replace('%', "%25").replace('/', "%2F").as_bytes(), b"/", &key].concat().into()
    }
}
