//! The HubSpot preset, which verifies version 3 signatures.

use einmal::InvalidSetting;
use einmal::connect::unquoted;
use http::Uri;

use super::{DAY, Provider, ids};
use crate::webhook::Refused;
use crate::webhook::verify::decode_base64;

const TIMESTAMP_HEADER: &str = "x-hubspot-request-timestamp";

impl Provider {
    /// Creates a provider for the webhook subscriptions of a HubSpot app, from the app's client secrets.
    ///
    /// A workflow's webhook action posts one object instead of a list of events, so it needs a
    /// [custom](Self::custom) provider.
    ///
    /// `url` must be the URL configured in HubSpot. It is signed, and behind a proxy this server sees a different
    /// one. The query is taken from each request.
    ///
    /// The handler gets one event at a time. `eventId` is not unique, so an event is identified by all its fields
    /// except `attemptNumber`.
    ///
    /// # Errors
    /// Fails if there is no secret, a secret is empty, or `url` is not an absolute URL.
    pub fn hubspot<T: AsRef<str>>(
        secrets: impl IntoIterator<Item = T>,
        url: impl Into<String>,
    ) -> Result<Self, InvalidSetting> {
        let url = unquoted(&url.into()).split(['?', '#']).next().unwrap_or_default().to_owned();
        if !url.parse::<Uri>().is_ok_and(|uri| uri.scheme().is_some()) {
            let problem = "must be the full URL configured in HubSpot, such as https://example.com/hook";
            return Err(InvalidSetting::new("url", problem));
        }
        let hubspot = Self::with_secrets("hubspot", secrets, move |provider, webhook| {
            let time = webhook.header(TIMESTAMP_HEADER)?;
            let millis: u64 = time.parse().map_err(|_| Refused::Header(TIMESTAMP_HEADER))?;
            webhook.check_signing_time(millis / 1000, provider.tolerance)?;
            let query = webhook.uri.query().map(|query| format!("?{query}")).unwrap_or_default();
            let url = as_signed(format!("{url}{query}"));
            let signature = decode_base64(webhook.header("x-hubspot-signature-v3")?);
            provider.check_hmac(signature, &[b"POST", url.as_bytes(), webhook.body, time.as_bytes()])?;
            webhook.events("", |event| ids::from_object(event, &["attemptNumber"]))
        })?;
        // A webhook has up to 100 events, each with a property value of up to 64 KiB.
        Ok(Self { max_body: 8 << 20, ..hubspot }.repeats_for(DAY))
    }
}

/// Percent-decodes exactly those characters that HubSpot decodes before signing.
fn as_signed(url: String) -> String {
    let unescape = |url: String, it: u8| url.replace(&format!("%{it:02X}"), &char::from(it).to_string());
    ":/?@!$'()*,;".bytes().fold(url, unescape)
}
