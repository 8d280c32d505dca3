//! Azure Event Grid, in its own schema and as CloudEvents. It signs nothing.

use einmal::InvalidSetting;
use http::{Method, StatusCode};
use serde_json::json;

use super::token::{TOKEN, Tokens};
use super::{DAY, Provider, ids};
use crate::webhook::cloud_events::{ORIGIN, handshake};
use crate::webhook::{Answer, Refused, Verified, Webhook};

impl Provider {
    /// Azure Event Grid, in its own schema or as CloudEvents. It shows one of `tokens`, which you choose: end the
    /// subscription's URL with `?token=…`, or let it send `authorization: Bearer …`. Its validation needs the token too,
    /// and is answered without a handler.
    ///
    /// The handler gets one event at a time. The id is its `id`, within its `topic` or `source`.
    ///
    /// # Errors
    /// When there is no token, or an empty one.
    pub fn event_grid<T: AsRef<str>>(tokens: impl IntoIterator<Item = T>) -> Result<Self, InvalidSetting> {
        let tokens = Tokens::new("tokens", tokens)?;
        let same = tokens.clone();
        let grid = Self::with_check("eventgrid", move |_, webhook| {
            tokens.verify(webhook)?;
            events(webhook)
        });
        let grid = grid.handshake(Method::OPTIONS, move |webhook| {
            same.verify(webhook)?;
            handshake(webhook.headers, StatusCode::OK).ok_or(Refused::Header(ORIGIN))
        });
        // An event has up to 1 MB, and is not sent again after a 413.
        Ok(Self { max_body: 2 << 20, ..grid }.repeats_for(DAY).secret_query(TOKEN))
    }
}

fn events(webhook: &Webhook<'_>) -> Result<Verified, Refused> {
    if webhook.header("aeg-event-type").is_ok_and(|it| it.eq_ignore_ascii_case("SubscriptionValidation")) {
        let code = webhook.id_at("/0/data/validationCode").ok_or(Refused::Events)?;
        return Ok(Verified::Handshake(Answer::json(json!({ "validationResponse": code }).to_string())));
    }
    if einmal::json::without_mark(webhook.body).trim_ascii_start().starts_with(b"{") {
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
    let text = |name: &str| event.get(name)?.as_str();
    ids::qualified(text("source").or_else(|| text("topic")).unwrap_or_default(), text("id")?)
}
