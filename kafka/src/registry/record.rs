//! Reads a record of any schema type, and converts it to JSON.

use std::sync::Arc;

use bytes::Bytes;
use einmal::__private::with_union_branches;
use einmal::Undecoded;
use einmal::format::Event;
use schema_registry_converter::prost_reflect::{DynamicMessage, ReflectMessage, SerializeOptions};
use serde::Serializer;
use serde_json::Value;

use super::avro::{self, AvroSchema, Invalid, Style};
use super::cache::Schema;
use super::client::SchemaId;

/// A payload without its schema ID.
pub(super) struct Encoded<'a> {
    pub(super) id: SchemaId,
    pub(super) body: Bytes,
    /// What follows the ID, if that is in a header.
    pub(super) header: Option<&'a [u8]>,
}

/// A payload that has been read with its writer's schema.
pub(super) enum Record {
    Json(Bytes),
    Avro(apache_avro::types::Value, Arc<AvroSchema>),
    Protobuf(DynamicMessage),
}

/// Whether the unset fields of a Protobuf message appear with their default values.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Unset {
    Included,
    /// For IDs, because all messages without an ID would otherwise share the ID 0.
    Omitted,
}

impl Record {
    /// A header may belong to another record, so its schema must fit the whole body.
    pub(super) fn read(schema: Schema, encoded: &Encoded<'_>, limit_size: bool) -> Result<Self, Invalid> {
        let mut body = &*encoded.body;
        let mut header = encoded.header;
        match schema {
            Schema::Json if header.is_some() && body.starts_with(&[0]) => Err(Invalid::Malformed),
            Schema::Json => Ok(Self::Json(encoded.body.clone())),
            Schema::Avro(schema) => match avro::read(&schema, body, limit_size)? {
                (_, 1..) if header.is_some() => Err(Invalid::Malformed),
                (value, _) => Ok(Self::Avro(value, schema)),
            },
            Schema::Protobuf(schema) => {
                let name = schema.take_name(header.as_mut().unwrap_or(&mut body));
                name.and_then(|name| schema.read(name, body)).map(Self::Protobuf).ok_or(Invalid::Malformed)
            }
        }
    }

    /// Fields with their default values are not compared, so that an event is still a duplicate when it is resent
    /// under a schema with more fields.
    pub(super) fn to_event(&self) -> Result<Event, Undecoded> {
        match self {
            Self::Json(json) => Ok(Event::new(json.clone())),
            Self::Avro(value, schema) => {
                let json = |style| {
                    avro::to_json(value, schema, style).map(|json| json.to_string()).map_err(unreadable)
                };
                let event = Event::new(json(Style::Exact)?).compared_by(json(Style::WithoutDefaults)?);
                let event = avro::root_name(schema).into_iter().fold(event, Event::with_type);
                if !schema.has_named_branches {
                    return Ok(event);
                }
                let branch = avro::root_branch(value, schema).map(str::to_owned);
                Ok(with_union_branches(event, json(Style::WithNames)?.into(), branch))
            }
            Self::Protobuf(message) => {
                let json = |unset| {
                    let mut json = serde_json::Serializer::new(Vec::new());
                    serialize(message, unset, &mut json).map(|()| Bytes::from(json.into_inner()))
                };
                let set_fields = json(Unset::Omitted)?;
                Ok(Event::new(json(Unset::Included)?)
                    .with_type(message.descriptor().full_name())
                    .compared_by(set_fields.clone())
                    .with_id_data(set_fields))
            }
        }
    }

    pub(super) fn to_value(&self, unset: Unset) -> Result<Value, Undecoded> {
        match self {
            Self::Json(json) => einmal::__private::json::decoded(Some(json)).map_err(Undecoded::Unreadable),
            Self::Avro(value, schema) => avro::to_json(value, schema, Style::Raw).map_err(unreadable),
            Self::Protobuf(message) => serialize(message, unset, serde_json::value::Serializer),
        }
    }
}

fn serialize<S: Serializer>(
    message: &DynamicMessage,
    unset: Unset,
    serializer: S,
) -> Result<S::Ok, Undecoded> {
    let options = SerializeOptions::new()
        .use_proto_field_name(true)
        .stringify_64_bit_integers(false)
        .skip_default_fields(unset == Unset::Omitted);
    message.serialize_with_options(serializer, &options).map_err(|_| {
        let reason = "it has a Protobuf value without a JSON form, such as a timestamp after the year 9999";
        Undecoded::Unreadable(reason.to_owned())
    })
}

fn unreadable(error: Invalid) -> Undecoded {
    Undecoded::Unreadable(format!("it {error}"))
}
