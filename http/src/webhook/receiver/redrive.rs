//! Finds the ID of a dead-lettered webhook during a redrive.
//!
//! A provider has one function that both verifies a request and returns its ID. It runs again on the stored body and
//! headers, as of their arrival. If it needs a credential or the URL, which are not stored, the dead letter stays.

use std::sync::Arc;

use einmal::__private::StoredJob;
use einmal::{Clock, Delivery, IdSource, Identify, NotNow};
use http::{HeaderMap, HeaderName, HeaderValue, Uri};

use super::{EventId, TENANT_HEADER, Tenants};
use crate::webhook::providers::Provider;
use crate::webhook::verify::{Refused, Verified, Webhook};

/// An ID counts only if it is the same for both of these, because the real URL is unknown.
const URIS: [&str; 2] = ["/1/1/1/1/1/1/1/1?1", "/2/2/2/2/2/2/2/2?2"];

pub(super) fn identify(
    provider: &Provider,
    tenants: Option<&Arc<Tenants>>,
    clock: &Arc<dyn Clock>,
) -> Identify {
    if provider.cloud_events && provider.id_fields.is_none() {
        return Identify::new([IdSource::cloud_events()]).or(provider.missing_id);
    }
    let shared = (Arc::new(provider.clone()), tenants.cloned(), Arc::clone(clock));
    let stored_or_verified = IdSource::lookup(move |delivery| {
        let (provider, tenants, clock) = shared.clone();
        async move {
            match tenants.filter(|_| matches!(delivery.original(), Some(StoredJob::Arrived(_)))) {
                Some(tenants) => find_tenant_id(&tenants, &*clock, delivery).await,
                None => find_id(&provider, &*clock, &delivery).await,
            }
        }
    });
    let fields = provider.id_fields.iter().map(IdSource::json_fields);
    Identify::new([stored_or_verified].into_iter().chain(fields)).or(provider.missing_id)
}

async fn find_tenant_id(
    tenants: &Tenants,
    clock: &dyn Clock,
    delivery: Delivery,
) -> Result<Option<String>, NotNow> {
    let name = delivery
        .header(TENANT_HEADER)
        .flatten()
        .last()
        .map(|name| String::from_utf8_lossy(name).into_owned());
    let Some(name) = name else { return Ok(None) };
    let Some(sender) = tenants.look_up(name, clock).await.map_err(|error| error.cause)? else {
        return Ok(None);
    };
    let id = find_id(&sender.provider, clock, &delivery).await?;
    Ok(sender.tenant_id(&id.map(EventId).into_iter().fold(delivery, Delivery::with_original)))
}

async fn find_id(
    provider: &Provider,
    clock: &dyn Clock,
    delivery: &Delivery,
) -> Result<Option<String>, NotNow> {
    let (at, body) = match (delivery.original::<StoredJob>(), delivery.payload()) {
        (Some(StoredJob::WithId(id)), _) => return Ok(Some(id.as_str().to_owned())),
        (Some(StoredJob::Arrived(at)), Some(body)) if provider.id_fields.is_none() => (*at, body),
        _ => return Ok(None),
    };
    let Some(headers) = header_map(delivery) else { return Ok(None) };
    let mut ids = Vec::new();
    for uri in URIS {
        let uri = Uri::from_static(uri);
        match provider.verify(&Webhook { uri: &uri, headers: &headers, body, at }, clock).await {
            Ok(Verified::Event(Some(id))) => ids.push(id),
            Err(Refused::Unavailable) => {
                return Err(NotNow::new("the webhook's provider can't verify it now"));
            }
            _ => return Ok(None),
        }
    }
    let id = ids.pop();
    Ok(id.filter(|id| ids.contains(id)))
}

fn header_map(delivery: &Delivery) -> Option<HeaderMap> {
    let mut headers = HeaderMap::new();
    for (name, value) in delivery.headers() {
        // A format can add headers that HTTP does not allow.
        if let Ok(name) = HeaderName::from_bytes(name.as_bytes())
            && let Ok(value) = HeaderValue::from_bytes(value.as_deref().unwrap_or_default())
        {
            headers.try_append(name, value).ok()?;
        }
    }
    Some(headers)
}
