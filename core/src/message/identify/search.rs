//! The search for a message's ID across the configured sources, in two passes.
//!
//! The first pass reads the delivery unchanged. Only if it finds no ID does the second pass read the
//! [unwrapped](normalize::unwrapped) delivery. Support for new sources and encodings must go into the second pass,
//! because a message whose ID changed in an upgrade would run again.
//!
//! A message that still has no ID gets a [last search](super::repaired), if its JSON has half of a surrogate pair, or
//! if its payload is a [form](super::form).
//!
//! A source that contains an incomplete ID ends the search. The next source could identify the message as a different
//! operation, and a later duplicate with the complete ID would then run again.
//!
//! The documentation of `Identify::default` explains which headers are used by default, and why.

use serde::de::IgnoredAny;
use serde_json::Value;

use super::payload_reader::PayloadReader;
use super::source::{extract_id, id_from_position};
use super::{
    IdError, IdSource, Identify, MissingIdPolicy, NoId, NotNow, decoded, derived, is_envelope, lookup,
    normalize, qualify,
};
use crate::message::delivery::Delivery;
use crate::message::id::MessageId;
use crate::message::{cloud_event, payload};

const FORMAT_SOURCE: &str = "the consumer's format";

pub(super) struct FoundId {
    pub(super) id: MessageId,
    pub(super) is_position: bool,
    /// Whether the ID comes from the content or the delivery, so that no other origin can reuse it.
    pub(super) is_derived: bool,
    /// The unwrapped delivery, if the ID was found in the second pass or, in strict mode, in wrapped JSON.
    pub(super) unwrapped: Option<Delivery>,
    /// Why the payload, which might have given a different ID, was skipped.
    pub(super) skipped_payload: Option<String>,
    /// Whether the ID came from the payload, in which case the payload was not skipped after all.
    pub(super) is_from_payload: bool,
    /// Whether no header names the message. The ID may then be that of an entity, whose events differ only in their key.
    pub(super) is_only_in_payload: bool,
    /// Whether the ID belongs to a decoded event, as opposed to the whole message.
    pub(super) is_of_event: bool,
}

impl FoundId {
    const fn new(id: MessageId) -> Self {
        Self {
            id,
            is_position: false,
            is_derived: false,
            unwrapped: None,
            skipped_payload: None,
            is_from_payload: false,
            is_only_in_payload: false,
            is_of_event: false,
        }
    }
}

impl Identify {
    pub(super) async fn find(
        &self,
        original: &Delivery,
        missing: MissingIdPolicy,
    ) -> Result<Result<FoundId, NoId>, NotNow> {
        if let Some(found) = original.event_index().and_then(|_| self.format_id(original)) {
            return Ok(found);
        }
        let mut reader = PayloadReader::new(self.strict_json);
        let found = self.search(original, missing, &mut reader).await?.and_then(|found| {
            let mut found = self.with_event_index(found, original)?;
            found.skipped_payload =
                found.skipped_payload.or(reader.skipped_payload.filter(|_| !found.is_from_payload));
            match found.skipped_payload {
                Some(problem) if self.strict_json => {
                    Err(NoId::Unreadable { looked_in: self.looked_in(), problem })
                }
                _ => Ok(found),
            }
        });
        Ok(found.or_else(|no_id| match self.find_in_repaired(original, &no_id) {
            Some(found) => self.with_event_index(found, original),
            None => self.with_event_index(self.find_in_form(original, no_id)?, original),
        }))
    }

    fn with_event_index(&self, mut found: FoundId, original: &Delivery) -> Result<FoundId, NoId> {
        // The first event needs a suffix too: the whole message may have failed before the format was added.
        if let Some(index) = decoded::index_among_several(original).filter(|_| !found.is_of_event) {
            found.id = qualify::with_event_index(&found.id, index)
                .map_err(|problem| NoId::Invalid { place: self.looked_in(), problem })?;
        }
        Ok(found)
    }

    async fn search(
        &self,
        original: &Delivery,
        missing: MissingIdPolicy,
        reader: &mut PayloadReader,
    ) -> Result<Result<FoundId, NoId>, NotNow> {
        let normalized = self.normalized.then(|| normalize::normalize_headers(original));
        let delivery = normalized.as_ref().unwrap_or(original);
        let mut failed_source = None;
        let mut from_data = None;
        for source in &self.sources {
            if from_data.is_some() && matches!(source, IdSource::Position) {
                break;
            }
            let (result, is_of_event) = match decoded::read(source, original, self.normalized) {
                Some(read) => read,
                None => {
                    let result = match source {
                        IdSource::Lookup(function) => lookup::look_up(function, original).await?,
                        IdSource::Decoded(pointer, function) => {
                            lookup::decode(function, pointer, original).await?
                        }
                        // `false` disables normalization: a user's function gets the original delivery.
                        IdSource::Custom(_) => extract_id(source, original, false),
                        _ if source.reads_json() => reader.at_pointers(delivery, source, self.normalized),
                        source => extract_id(source, delivery, self.normalized),
                    };
                    (result, false)
                }
            };
            match self.qualify_id(result, source, delivery) {
                found if is_of_event && self.prefers_original(original) => {
                    let found = found.map_err(|error| explain_error(source, error, delivery));
                    from_data = from_data.or(found.transpose());
                    continue;
                }
                Ok(Some(found)) => {
                    // Unwrap as the second pass would, so that enabling strict mode does not change the fingerprint.
                    let unwrapped = reader.has_unwrapped.then(|| normalize::unwrapped(delivery));
                    return Ok(Ok(FoundId { unwrapped, is_of_event, ..found }));
                }
                Ok(None) => continue,
                Err(error) => failed_source = Some((source, error)),
            }
            break;
        }
        if let Some(found) = from_data {
            let in_original = self.second_pass(delivery, failed_source).ok();
            return Ok(in_original.filter(|other| !other.is_position).map_or(found, Ok));
        }
        let is_missing = failed_source.as_ref().is_none_or(|(_, error)| *error == IdError::EMPTY);
        if is_missing
            && missing == MissingIdPolicy::Position
            && let Some(Ok(id)) = id_from_position(delivery)
        {
            return Ok(Ok(FoundId { is_position: true, ..FoundId::new(id) }));
        }
        let found = self.second_pass(delivery, failed_source).or_else(|no_id| {
            let has_no_other_id = is_missing || matches!(no_id, NoId::Unreadable { .. });
            self.format_id(original).filter(|_| has_no_other_id).unwrap_or(Err(no_id))
        });
        Ok(found.or_else(|no_id| {
            let derived = (is_missing && no_id.is_absence()).then(|| self.derived_id(original, missing));
            let found = derived.flatten().ok_or(no_id)?;
            // Plain text such as `online` has no ID, whereas JSON in another encoding may hide one.
            reader
                .skipped_payload
                .take_if(|_| payload::hidden_json(original.payload().map(AsRef::as_ref)).is_none());
            Ok(found)
        }))
    }

    fn derived_id(&self, delivery: &Delivery, missing: MissingIdPolicy) -> Option<FoundId> {
        let id = derived::from_policy(missing, delivery)?;
        let is_content = missing == MissingIdPolicy::Content;
        let id = if self.per_topic && is_content { qualify::with_topic(&id, delivery).ok()? } else { id };
        Some(FoundId { is_derived: true, is_of_event: is_content, ..FoundId::new(id) })
    }

    /// Returns whether another source may have identified this message before the format was added. That ID then takes
    /// precedence over one in the decoded data. The position does not, because it would never detect a resend.
    fn prefers_original(&self, delivery: &Delivery) -> bool {
        let is_json =
            || delivery.original_json().is_some_and(|json| payload::read::<IgnoredAny>(json).is_ok());
        self.sources.len() > 1 && delivery.event_index().is_none() && (!self.strict_json || is_json())
    }

    /// Returns the ID that the format has set, unless the user has chosen the sources.
    fn format_id(&self, delivery: &Delivery) -> Option<Result<FoundId, NoId>> {
        let event = delivery.event().filter(|_| self.uses_format_id)?;
        let id = decoded::from_format(event, self.normalized);
        // If the format has found a type, that tells the events of an entity apart.
        let is_only_in_payload = event.event_type().is_none()
            && event.id().is_some_and(|id| !is_in_header(id, delivery, is_id_header));
        // Like a record's key, this ID has no retry count, and implies no type.
        let found = self.qualify_id(id, &IdSource::RecordKey, delivery);
        let found = found.map(|found| found.map(|found| FoundId { is_only_in_payload, ..found }));
        found.map_err(|error| error.into_no_id(FORMAT_SOURCE.to_owned())).transpose()
    }

    /// Searches the unwrapped delivery. If a source failed in the first pass, only that source is tried.
    fn second_pass(
        &self,
        delivery: &Delivery,
        failed_source: Option<(&IdSource, IdError)>,
    ) -> Result<FoundId, NoId> {
        let unwrapped = normalize::unwrapped(delivery);
        let sources = match &failed_source {
            Some((source, _)) => vec![*source],
            None => self.sources.iter().chain(&self.fallback).collect(),
        };
        let is_exhausted =
            |source: &IdSource| source.is_function() || delivery.is_decoded() && source.reads_json();
        for source in sources.into_iter().filter(|source| !is_exhausted(source)) {
            match self.qualify_id(extract_id(source, &unwrapped, self.normalized), source, &unwrapped) {
                Ok(Some(found)) => return Ok(FoundId { unwrapped: Some(unwrapped), ..found }),
                Ok(None) => {}
                Err(error) => return Err(explain_error(source, error, &unwrapped)),
            }
        }
        Err(failed_source.map_or_else(
            || self.missing_id_error(delivery),
            |(source, error)| explain_error(source, error, delivery),
        ))
    }

    /// Applies normalization, the retry count and the topic prefix to the ID that `source` returned.
    pub(super) fn qualify_id(
        &self,
        result: Result<Option<MessageId>, IdError>,
        source: &IdSource,
        delivery: &Delivery,
    ) -> Result<Option<FoundId>, IdError> {
        let Some(id) = result? else { return Ok(None) };
        let is_position = matches!(source, IdSource::Position);
        let is_from_payload = source.reads_json() || matches!(source, IdSource::Decoded(..));
        let is_only_in_payload = match is_from_payload {
            true => !is_in_header(id.as_str(), delivery, is_id_header),
            // A function may have read any header. Einmal's own don't count, because only some duplicates have them.
            false => {
                source.is_function()
                    && !is_in_header(id.as_str(), delivery, |name| !name.starts_with("einmal-"))
            }
        };
        let id = if self.normalized { MessageId::new(normalize::normalize_id(id.as_str()))? } else { id };
        let mut reader = PayloadReader::new(self.strict_json);
        let id = qualify::with_retry_count(id, source, delivery, &mut reader)?;
        let id = if self.per_topic && !is_position { qualify::with_topic(&id, delivery)? } else { id };
        Ok(Some(FoundId {
            is_position,
            skipped_payload: reader.skipped_payload,
            is_from_payload,
            is_only_in_payload,
            ..FoundId::new(id)
        }))
    }

    /// Names the ID sources of a message that the format can't read.
    pub(super) fn format_sources(&self) -> String {
        if self.uses_format_id || self.sources.is_empty() && self.missing.derives_id() {
            FORMAT_SOURCE.to_owned()
        } else {
            self.looked_in()
        }
    }

    /// Lists all ID sources, for an error message.
    fn looked_in(&self) -> String {
        format!("{:?}", self.sources.iter().chain(&self.fallback).collect::<Vec<_>>())
    }

    /// Builds the error for a message in which no source found an ID. It includes a diagnosis if the payload is
    /// unreadable.
    fn missing_id_error(&self, delivery: &Delivery) -> NoId {
        let bytes = delivery.data().map(AsRef::as_ref);
        let has_source = |predicate: fn(&IdSource) -> bool| self.sources.iter().any(predicate);
        let problem = if bytes.is_some() && has_source(|source| matches!(source, IdSource::Decoded(..))) {
            None
        } else if bytes.is_none() || has_source(IdSource::reads_json) {
            match payload::json::<Value>(bytes) {
                Ok(value) if payload::is_encoded_twice(&value) => Some(payload::DOUBLE_ENCODED.to_owned()),
                read => read.err(),
            }
        } else if self.id_choices.is_some() && has_source(|source| matches!(source, IdSource::Custom(_))) {
            // A webhook's provider looks for the ID in the parsed body.
            payload::unparsable(bytes)
        } else if has_source(|source| matches!(source, IdSource::CloudEvents | IdSource::Custom(_))) {
            payload::hidden_json(bytes)
        } else {
            None
        };
        let looked_in = self.looked_in();
        match problem {
            Some(problem) => NoId::Unreadable { looked_in, problem },
            // Only a webhook receiver sets `id_choices`, and its user has not written the custom source. Other errors
            // keep their text, by which dead letters are grouped.
            None if self.id_choices.is_some() && matches!(self.sources.as_slice(), [IdSource::Custom(_)]) => {
                NoId::Missing { looked_in: "the webhook".to_owned() }
            }
            None => NoId::Missing { looked_in },
        }
    }
}

fn is_id_header(name: &str) -> bool {
    name.eq_ignore_ascii_case("message-id")
}

fn is_in_header(id: &str, delivery: &Delivery, counts: fn(&str) -> bool) -> bool {
    delivery
        .headers()
        .iter()
        .any(|(name, value)| value.as_ref().is_some_and(|value| value == id) && counts(name))
}

/// Converts the error of `source` into a [`NoId`]. If the cause is an unreadable payload, that is reported instead.
fn explain_error(source: &IdSource, error: IdError, delivery: &Delivery) -> NoId {
    let is_in_payload = match (source, &error) {
        (IdSource::CloudEvents, IdError::Malformed(_)) => cloud_event::is_structured(delivery),
        (IdSource::MassTransit, IdError::Malformed(_)) => is_envelope(delivery),
        _ => false,
    };
    let diagnosis = is_in_payload.then(|| payload::hidden_json(delivery.payload().map(AsRef::as_ref)));
    diagnosis.flatten().map_or(error, IdError::Unreadable).into_no_id(format!("{source:?}"))
}
