//! The Azure Event Grid preset, for its own schema and for CloudEvents. Event Grid does not sign, so it presents a
//! token.

use einmal::InvalidSetting;
use http::{Method, StatusCode};
use serde_json::json;

use super::token::{TOKEN_PARAMETER, Tokens};
use super::{DAY, Provider, ids};
use crate::webhook::cloud_events::{REQUEST_ORIGIN, handshake};
use crate::webhook::comparison::Comparison;
use crate::webhook::{Answer, Refused, Verified, Webhook};

impl Provider {
    /// Creates a provider for Azure Event Grid, in its own schema or as CloudEvents.
    ///
    /// Event Grid must present one of `tokens`, which you choose. Append `?token=…` to the subscription's URL, or
    /// configure an `authorization: Bearer …` header. The validation handshake also needs the token, and is handled
    /// without calling the handler.
    ///
    /// The handler gets one event at a time. The event ID is its `id`, qualified by its `topic` or `source`.
    ///
    /// # Errors
    /// Fails if there is no token, or a token is empty.
    pub fn event_grid<T: AsRef<str>>(tokens: impl IntoIterator<Item = T>) -> Result<Self, InvalidSetting> {
        let tokens = Tokens::new("tokens", tokens)?;
        let handshake_tokens = tokens.clone();
        let grid = Self::with_check("eventgrid", move |_, webhook| {
            tokens.verify(webhook)?;
            events(webhook)
        });
        let grid = grid.handshake(Method::OPTIONS, move |webhook| {
            handshake_tokens.verify(webhook)?;
            handshake(webhook.headers, StatusCode::OK).ok_or(Refused::Header(REQUEST_ORIGIN))
        });
        // An event can be 1 MB, and Event Grid does not redeliver after a 413.
        let grid = Self { max_body: 2 << 20, comparison: Some(Comparison::Json), ..grid };
        Ok(grid.repeats_for(DAY).secret_query(TOKEN_PARAMETER))
    }
}

fn events(webhook: &Webhook<'_>) -> Result<Verified, Refused> {
    if webhook.header("aeg-event-type").is_ok_and(|it| it.eq_ignore_ascii_case("SubscriptionValidation")) {
        let code = webhook.id_at("/0/data/validationCode").ok_or(Refused::Events)?;
        return Ok(Verified::Handshake(Answer::json(json!({ "validationResponse": code }).to_string())));
    }
    if einmal::__private::json::without_mark(webhook.body).trim_ascii_start().starts_with(b"{") {
        return Ok(Verified::Event(id(webhook)));
    }
    let mut verified = webhook.events("", id)?;
    let is_batch = |kind: &str| kind.to_ascii_lowercase().starts_with("application/cloudevents-batch");
    if let Verified::Events(events) = &mut verified
        && webhook.header("content-type").is_ok_and(is_batch)
    {
        events.iter_mut().for_each(|event| event.content_type = Some("application/cloudevents+json"));
    }
    Ok(verified)
}

fn id(event: &Webhook<'_>) -> Option<String> {
    let event = event.json()?;
    let text =
        |name: &str| event.get(name)?.as_str().filter(|text| !super::repaired_json::may_be_repaired(text));
    ids::qualified(text("source").or_else(|| text("topic")).unwrap_or_default(), text("id")?)
}
