//! Splits a JSON array into events, for formats and webhooks. Events are slices of the original, so numbers keep all
//! their digits.

use std::collections::HashMap;
use std::fmt;

use async_trait::async_trait;
use bytes::Bytes;
use serde::de::{IgnoredAny, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

use super::{Decoded, Event, Format, MAX_EVENTS};
use crate::error::InvalidSetting;
use crate::message::delivery::Delivery;
use crate::message::identify::Undecoded;
use crate::message::payload;

/// A JSON array, each element of which is an event with its own ID and outcome. An object instead of the array is one
/// event.
///
/// # Examples
///
/// ```
/// use einmal::format::JsonArray;
/// use einmal::{IdSource, Identify, Scope, Settings};
///
/// // `[{"id":"a"},{"id":"b"}]` runs the handler twice.
/// let settings = Settings::new(Scope::new("orders")?)
///     .format(JsonArray)
///     .identify(Identify::new([IdSource::json_pointer("/id")]));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, Debug, Default)]
pub struct JsonArray;

impl JsonArray {
    /// Reads the array at a JSON pointer, such as `/events`.
    #[must_use]
    pub fn at(pointer: &str) -> impl Format + use<> {
        ArrayAt(pointer.to_owned())
    }
}

#[async_trait]
impl Format for JsonArray {
    async fn decode(&self, delivery: &Delivery) -> Result<Decoded, Undecoded> {
        match delivery.json() {
            Some(json) if payload::without_mark(json).trim_ascii_start().starts_with(b"{") => {
                Ok(Decoded::One(Event::new(json.clone())))
            }
            _ => decode_at(delivery, ""),
        }
    }
}

struct ArrayAt(String);

#[async_trait]
impl Format for ArrayAt {
    async fn decode(&self, delivery: &Delivery) -> Result<Decoded, Undecoded> {
        decode_at(delivery, &self.0)
    }

    fn check(&self) -> Result<(), InvalidSetting> {
        if self.0.is_empty() || self.0.starts_with('/') {
            return Ok(());
        }
        Err(InvalidSetting::new(
            "format",
            format!("needs a JSON pointer such as `/events`, not {:?}", self.0),
        ))
    }
}

fn decode_at(delivery: &Delivery, pointer: &str) -> Result<Decoded, Undecoded> {
    let Some(json) = delivery.json() else { return Ok(Decoded::One(Event::tombstone())) };
    Ok(Decoded::Many(split_array(json, pointer, MAX_EVENTS)?.into_iter().map(Event::new).collect()))
}

/// Returns the elements of the array at `pointer`.
///
/// # Errors
/// When there is no array, or it has more than `max` elements.
#[doc(hidden)]
pub fn split_array(body: &Bytes, pointer: &str, max: usize) -> Result<Vec<Bytes>, Undecoded> {
    let problem = match value_at(body, pointer).and_then(|array| elements(array, max)) {
        Some((elements, 0)) => {
            return Ok(elements.iter().map(|element| body.slice_ref(element.get().as_bytes())).collect());
        }
        Some((_, more)) => {
            format!("it has {} events, and the limit is {max}: send fewer events per message", max + more)
        }
        None => match payload::json::<IgnoredAny>(Some(body)) {
            Err(problem) => problem,
            Ok(_) if pointer.is_empty() => "it is not a JSON array".to_owned(),
            Ok(_) => format!("it has no array at `{pointer}`"),
        },
    };
    Err(Undecoded::Unreadable(problem))
}

/// Returns the value at a JSON pointer.
#[doc(hidden)]
#[must_use]
pub fn value_at<'a>(body: &'a [u8], pointer: &str) -> Option<&'a RawValue> {
    let mut segments =
        pointer.strip_prefix('/').unwrap_or(pointer).split('/').filter(|_| !pointer.is_empty());
    segments.try_fold(payload::read(body).ok()?, child)
}

/// Returns the member or element that one segment of a JSON pointer selects.
fn child<'a>(parent: &'a RawValue, segment: &str) -> Option<&'a RawValue> {
    if parent.get().starts_with('[') {
        // RFC 6901 allows neither a sign nor leading zeros.
        let index = segment.parse::<usize>().ok().filter(|index| index.to_string() == segment)?;
        return elements(parent, index.saturating_add(1))?.0.get(index).copied();
    }
    let mut members: HashMap<Name, &RawValue> = serde_json::from_str(parent.get()).ok()?;
    members.remove(&Name(segment.replace("~1", "/").replace("~0", "~").into_bytes()))
}

/// The name of a member. It is read as bytes, because a string can't hold half of a surrogate pair.
#[derive(PartialEq, Eq, Hash)]
struct Name(Vec<u8>);

impl<'de> Deserialize<'de> for Name {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_bytes(NameVisitor)
    }
}

struct NameVisitor;

impl Visitor<'_> for NameVisitor {
    type Value = Name;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a name")
    }

    fn visit_bytes<E>(self, name: &[u8]) -> Result<Name, E> {
        Ok(Name(name.to_vec()))
    }
}

/// Returns the first `max` elements of `array`, and the number of the others.
fn elements(array: &RawValue, max: usize) -> Option<(Vec<&RawValue>, usize)> {
    serde_json::Deserializer::from_str(array.get()).deserialize_seq(FirstElements(max)).ok()
}

struct FirstElements(usize);

impl<'de> Visitor<'de> for FirstElements {
    type Value = (Vec<&'de RawValue>, usize);

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut array: A) -> Result<Self::Value, A::Error> {
        let mut first = Vec::new();
        let mut more = 0;
        while let Some(element) = array.next_element()? {
            if first.len() < self.0 { first.push(element) } else { more += 1 }
        }
        Ok((first, more))
    }
}
