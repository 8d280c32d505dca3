//! The search for an id, in two looks.
//!
//! The first takes the delivery as it is. Only where that finds no id, the second takes it
//! [unwrapped](spelling::unwrapped). New places and spellings belong to the second: a message whose id changed with an
//! upgrade would run again.
//!
//! A place that holds half an id ends the search for one. The next place could make another operation of the message,
//! and its repeat, whole this time, would run again.
//!
//! A header `idempotency-key` is no id by default: services pass a request's key on to every message that it causes.
//! `id` is one, for Debezium writes it, and comes last; where it means something else, the second message is a
//! conflict, which is loud.

use serde_json::Value;

use super::reading::Reading;
use super::source::{at_position, look};
use super::{
    Flaw, IdSource, Identify, MissingIdPolicy, NoId, NotNow, is_envelope, lookup, qualify, spelling,
};
use crate::message::delivery::Delivery;
use crate::message::id::MessageId;
use crate::message::{cloud_event, payload};

pub(super) struct Found {
    pub(super) id: MessageId,
    pub(super) is_position: bool,
    /// What the second look found it in.
    pub(super) unwrapped: Option<Delivery>,
    /// Why the payload, which might have given it another ID, was passed over.
    pub(super) overlooked: Option<String>,
    /// Its source has read the payload after all.
    is_from_payload: bool,
}

impl Identify {
    pub(super) async fn find(
        &self,
        original: &Delivery,
        missing: MissingIdPolicy,
    ) -> Result<Result<Found, NoId>, NotNow> {
        let mut reading = Reading::new(self.strict_json);
        Ok(self.search(original, missing, &mut reading).await?.and_then(|mut found| {
            found.overlooked = found.overlooked.or(reading.overlooked.filter(|_| !found.is_from_payload));
            match found.overlooked {
                Some(problem) if self.strict_json => {
                    Err(NoId::Unreadable { looked_in: self.looked_in(), problem })
                }
                _ => Ok(found),
            }
        }))
    }

    async fn search(
        &self,
        original: &Delivery,
        missing: MissingIdPolicy,
        reading: &mut Reading,
    ) -> Result<Result<Found, NoId>, NotNow> {
        let respelled = self.normalized.then(|| spelling::respelled(original));
        let delivery = respelled.as_ref().unwrap_or(original);
        let mut flawed = None;
        for source in &self.sources {
            let looked = match source {
                IdSource::Lookup(function) => lookup::look_up(function, original).await?,
                IdSource::Decoded(pointer, function) => lookup::decode(function, pointer, original).await?,
                IdSource::Custom(_) => look(source, original, false),
                IdSource::JsonPointer(pointer) => reading.at_pointer(delivery, pointer),
                source => look(source, delivery, self.normalized),
            };
            match self.found(looked, source, delivery) {
                Ok(Some(found)) => {
                    // As after a second look, so that the strict mode leaves this fingerprint as it is.
                    let unwrapped = reading.has_unwrapped.then(|| spelling::unwrapped(delivery));
                    return Ok(Ok(Found { unwrapped, ..found }));
                }
                Ok(None) => continue,
                Err(flaw) => flawed = Some((source, flaw)),
            }
            break;
        }
        let is_missing = flawed.as_ref().is_none_or(|(_, flaw)| *flaw == Flaw::EMPTY);
        if is_missing
            && missing == MissingIdPolicy::Position
            && let Some(Ok(id)) = at_position(delivery)
        {
            return Ok(Ok(Found {
                id,
                is_position: true,
                unwrapped: None,
                overlooked: None,
                is_from_payload: false,
            }));
        }
        Ok(self.look_again(delivery, flawed))
    }

    /// In the place that ended the first look, or else in all.
    fn look_again(&self, delivery: &Delivery, flawed: Option<(&IdSource, Flaw)>) -> Result<Found, NoId> {
        let unwrapped = spelling::unwrapped(delivery);
        let sources = match &flawed {
            Some((source, _)) => vec![*source],
            None => self.sources.iter().chain(&self.last).collect(),
        };
        for source in sources.into_iter().filter(|source| !source.is_function()) {
            match self.found(look(source, &unwrapped, self.normalized), source, &unwrapped) {
                Ok(Some(found)) => return Ok(Found { unwrapped: Some(unwrapped), ..found }),
                Ok(None) => {}
                Err(flaw) => return Err(why(source, flaw, &unwrapped)),
            }
        }
        Err(flawed.map_or_else(|| self.why_missing(delivery), |(source, flaw)| why(source, flaw, delivery)))
    }

    fn found(
        &self,
        looked: Result<Option<MessageId>, Flaw>,
        source: &IdSource,
        delivery: &Delivery,
    ) -> Result<Option<Found>, Flaw> {
        let Some(id) = looked? else { return Ok(None) };
        let is_position = matches!(source, IdSource::Position);
        let id = if self.normalized { MessageId::new(spelling::normal(id.as_str()))? } else { id };
        let mut reading = Reading::new(self.strict_json);
        let id = qualify::by_retry(id, source, delivery, &mut reading)?;
        let id = if self.per_topic && !is_position { qualify::by_topic(&id, delivery)? } else { id };
        let is_from_payload = matches!(source, IdSource::JsonPointer(_) | IdSource::Decoded(..));
        Ok(Some(Found { id, is_position, unwrapped: None, overlooked: reading.overlooked, is_from_payload }))
    }

    fn looked_in(&self) -> String {
        format!("{:?}", self.sources.iter().chain(&self.last).collect::<Vec<_>>())
    }

    fn why_missing(&self, delivery: &Delivery) -> NoId {
        let bytes = delivery.payload().map(AsRef::as_ref);
        let has = |place: fn(&IdSource) -> bool| self.sources.iter().any(place);
        let problem = if bytes.is_some() && has(|source| matches!(source, IdSource::Decoded(..))) {
            None
        } else if bytes.is_none() || has(|source| matches!(source, IdSource::JsonPointer(_))) {
            match payload::json::<Value>(bytes) {
                Ok(value) if payload::is_encoded_twice(&value) => Some(payload::TWICE.to_owned()),
                read => read.err(),
            }
        } else if has(|source| matches!(source, IdSource::CloudEvents | IdSource::Custom(_))) {
            payload::hidden_json(bytes)
        } else {
            None
        };
        let looked_in = self.looked_in();
        match problem {
            Some(problem) => NoId::Unreadable { looked_in, problem },
            None => NoId::Missing { looked_in },
        }
    }
}

fn why(source: &IdSource, flaw: Flaw, delivery: &Delivery) -> NoId {
    let is_in_payload = match (source, &flaw) {
        (IdSource::CloudEvents, Flaw::Malformed(_)) => cloud_event::is_structured(delivery),
        (IdSource::MassTransit, Flaw::Malformed(_)) => is_envelope(delivery),
        _ => false,
    };
    let hidden = is_in_payload.then(|| payload::hidden_json(delivery.payload().map(AsRef::as_ref)));
    hidden.flatten().map_or(flaw, Flaw::Unreadable).at(format!("{source:?}"))
}
