//! The Meta preset, for WhatsApp, Messenger, Instagram and Pages.
//!
//! A body contains entries, an entry contains changes, and a WhatsApp change contains messages and statuses. This
//! module flattens them into separate events.

use std::collections::HashMap;

use einmal::InvalidSetting;
use http::Method;
use serde_json::{Map, Value, json};

use super::token::Tokens;
use super::{DAY, Provider, ids};
use crate::webhook::events::MAX_EVENTS;
use crate::webhook::verify::decode_hex;
use crate::webhook::{Answer, Event, Refused, Verified, Webhook};

/// Each event has a copy of everything around it, so a body could otherwise grow to the square of its size.
const MAX_COPIED_BYTES: usize = 64 << 20;

type Object = Map<String, Value>;

/// An event's ID, and the part of the body that contains only this event.
type Part = (Option<String>, Object);

impl Provider {
    /// Creates a provider for Meta: WhatsApp, Messenger, Instagram and Pages.
    ///
    /// `app_secrets` verify the signature. `verify_token` is the token that you entered next to the callback URL. The
    /// GET verification request is handled without calling the handler.
    ///
    /// The handler gets a body in Meta's own format that contains one event: one entry with one change, message or
    /// status. A WhatsApp message is identified by its ID and type. Everything else is identified by its content,
    /// because all statuses of a message share the message's ID. If these bodies would together be 64 MiB larger than
    /// the webhook, it is treated like one with too many events.
    ///
    /// # Errors
    /// Fails if there is no secret, or a secret or the token is empty.
    pub fn meta<T: AsRef<str>>(
        app_secrets: impl IntoIterator<Item = T>,
        verify_token: impl AsRef<str>,
    ) -> Result<Self, InvalidSetting> {
        let token = Tokens::new("verify_token", [verify_token])?;
        let meta = Self::with_secrets("meta", app_secrets, |provider, webhook| {
            let signature = webhook.header("x-hub-signature-256")?;
            provider.check_hmac(signature.strip_prefix("sha256=").and_then(decode_hex), &[webhook.body])?;
            events(webhook).map(Verified::Events).ok_or(Refused::Events)
        })?;
        let meta = meta.handshake(Method::GET, move |webhook| {
            if !webhook.query("hub.verify_token").is_some_and(|presented| token.contains(&presented)) {
                return Err(Refused::Unexpected("hub.verify_token"));
            }
            let subscribes = webhook.query("hub.mode").is_some_and(|mode| mode == "subscribe");
            let challenge = webhook.query("hub.challenge").filter(|_| subscribes);
            challenge.map(Answer::text).ok_or(Refused::Unexpected("hub.mode"))
        });
        Ok(Self { max_body: 3 << 20, ..meta }.repeats_for(7 * DAY))
    }
}

fn events(webhook: &Webhook<'_>) -> Option<Vec<Event>> {
    let Value::Object(mut body) = webhook.json()? else { return None };
    let Value::Array(entries) = body.remove("entry")? else { return None };
    let mut events = Vec::new();
    let mut bytes_left = webhook.body.len().saturating_add(MAX_COPIED_BYTES);
    for entry in entries {
        let Value::Object(entry) = entry else { return None };
        split_entry(entry, |(id, entry)| {
            let payload = Value::from(with_member(&body, "entry", json!([entry]))).to_string();
            bytes_left = bytes_left.checked_sub(payload.len())?;
            events.push(Event::new(id, payload));
            (events.len() <= MAX_EVENTS).then_some(())
        })?;
    }
    Some(events)
}

/// Passes each part to `add` as soon as it is built, and stops if `add` returns `None`.
fn split_entry(mut entry: Object, mut add: impl FnMut(Part) -> Option<()>) -> Option<()> {
    let account = entry.get("id").map(|id| id.as_str().map_or_else(|| id.to_string(), str::to_owned));
    let account = account.unwrap_or_default();
    let items = take_arrays(&mut entry, &["changes", "messaging", "standby"]);
    if items.is_empty() {
        return add((ids::qualified(&account, &ids::from_content(entry.clone().into())), entry));
    }
    for (list, item) in items {
        let mut add_item = |id: Option<String>, item: Value| {
            // A Messenger item has its own timestamp, but a change has none. Two changes may differ only in their
            // entry's timestamp, so a change's ID includes that timestamp.
            let time = entry.get("time").filter(|_| list == "changes");
            let id = id.unwrap_or_else(|| ids::from_content(json!([list, time, item])));
            add((ids::qualified(&account, &id), with_member(&entry, list, json!([item]))))
        };
        match split_whatsapp_change(&item) {
            Some(mut changes) => changes.try_for_each(|(id, change)| add_item(id, change.into()))?,
            None => add_item(None, item)?,
        }
    }
    Some(())
}

/// Splits a WhatsApp change into one change per event. Returns `None` if the change has no list of events.
fn split_whatsapp_change(change: &Value) -> Option<impl Iterator<Item = Part> + use<>> {
    let mut change = change.as_object()?.clone();
    let Value::Object(mut value) = change.remove("value")? else { return None };
    let items = take_arrays(&mut value, &["messages", "statuses", "message_echoes", "calls"]);
    let contacts = take_arrays(&mut value, &["contacts"]);
    // In reverse, so that the first contact with a number stays.
    let numbered = contacts.iter().enumerate().rev();
    let by_number: HashMap<_, _> = numbered
        .filter_map(|(index, (_, contact))| Some((contact.get("wa_id")?.as_str()?.to_owned(), index)))
        .collect();
    let part = move |(list, item): (&str, Value)| {
        let text = |name: &str| item.get(name).and_then(Value::as_str);
        let id = match (list, text("id")) {
            // A message that cannot be displayed yet may be sent again with the same ID and its real type.
            ("messages", Some(id)) => format!("{}:{id}", text("type").unwrap_or_default()),
            _ => format!("{list}:{}", ids::from_content(item.clone())),
        };
        let mut value = with_member(&value, list, json!([item]));
        if !contacts.is_empty() {
            // Handlers read the first contact, so keep only the contact whose number matches this event. If none
            // matches, for example because the number is formatted differently, keep all.
            let all = contacts.iter().map(|(_, contact)| contact);
            let number = text("from").or_else(|| text("recipient_id"));
            let own =
                number.and_then(|number| contacts.get(*by_number.get(number)?)).map(|(_, contact)| contact);
            value.insert(
                "contacts".to_owned(),
                own.map_or_else(|| all.cloned().collect(), |own| json!([own])),
            );
        }
        (Some(id), with_member(&change, "value", value.into()))
    };
    (!items.is_empty()).then(|| items.into_iter().map(part))
}

/// Removes the arrays named in `lists` from `object`, and returns each element with the name of its array.
fn take_arrays(object: &mut Object, lists: &[&'static str]) -> Vec<(&'static str, Value)> {
    let mut taken = Vec::new();
    for list in lists {
        if let Some(Value::Array(items)) = object.get_mut(*list) {
            taken.extend(items.drain(..).map(|item| (*list, item)));
            object.remove(*list);
        }
    }
    taken
}

fn with_member(object: &Object, name: &str, member: Value) -> Object {
    let mut object = object.clone();
    object.insert(name.to_owned(), member);
    object
}
