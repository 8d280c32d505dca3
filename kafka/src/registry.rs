//! Decodes payloads in the schema registry wire format, for JSON Schema, Avro and Protobuf.

mod avro;
mod record;

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use einmal::format::{Decoded, Event, Format};
use einmal::{Context, Delivery, Failure, IdSource, NotNow, Undecoded};
use schema_registry_converter::async_impl::avro::AvroDecoder;
use schema_registry_converter::async_impl::proto_decoder::ProtoDecoder;
use schema_registry_converter::async_impl::schema_registry::{SrSettings, get_schema_by_id};
use schema_registry_converter::error::SRCError;
use schema_registry_converter::schema_registry_common::{
    BytesResult, SchemaType, VALUE_SCHEMA_ID_HEADER, get_bytes_result,
};
use serde::de::DeserializeOwned;
use tokio::sync::RwLock;

use self::record::{Record, Unset};

/// The [`Format`] of payloads that Confluent's serializers wrote. Each schema is fetched from the registry on first
/// use. Clones share the schema cache.
///
/// An event's data is the record as JSON, with the schema's field names. Avro decimals, NaN and infinities are strings,
/// which numeric fields accept too. The event's type is the full name of the Avro record or Protobuf message. Fields
/// with their default values are not part of the fingerprint. JSON is not validated against its schema.
///
/// While the registry is unavailable or refuses the login, a message with an uncached schema waits. That does not
/// count as an attempt.
///
/// ```no_run
/// use einmal::{IdSource, Identify, Scope, Settings};
/// use einmal_kafka::{SchemaRegistry, SrSettings};
///
/// let registry = SchemaRegistry::new(SrSettings::new("http://localhost:8081".to_owned()));
/// let settings = Settings::new(Scope::new("ledger")?)
///     .format(registry)
///     .identify(Identify::new([IdSource::json_pointer("/payment_id")]));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct SchemaRegistry(Arc<RegistryInner>);

struct RegistryInner {
    settings: SrSettings,
    types: RwLock<HashMap<u32, SchemaType>>,
    avro: AvroDecoder,
    protobuf: ProtoDecoder,
}

impl SchemaRegistry {
    /// Creates a decoder for the registry that `settings` name, without connecting to it.
    #[must_use]
    pub fn new(settings: SrSettings) -> Self {
        let (avro, protobuf) = (AvroDecoder::new(settings.clone()), ProtoDecoder::new(settings.clone()));
        Self(Arc::new(RegistryInner { settings, types: RwLock::default(), avro, protobuf }))
    }

    /// Returns an ID source that reads the message ID from the field at `pointer`, using the schema's field names.
    /// With the registry as the format, [`IdSource::json_pointer`] finds the same IDs.
    #[must_use]
    pub fn id_at(&self, pointer: impl Into<Arc<str>>) -> IdSource {
        let registry = self.clone();
        IdSource::decoded(pointer, move |delivery| {
            let registry = registry.clone();
            async move {
                registry.record(&delivery, /* limit_size */ false).await?.to_value(Unset::Omitted)
            }
        })
    }

    /// Decodes the payload as `T`, for a consumer without a format. With the registry as the format, use
    /// [`Context::json`] instead.
    ///
    /// Avro decimals are arrays of bytes if `T` accepts that, as `serde_json::Value` does.
    ///
    /// # Errors
    /// Returns a rejection if the payload can't be decoded, and [`Failure::unavailable`] while the registry is
    /// unavailable.
    pub async fn read<T: DeserializeOwned>(&self, context: &Context) -> Result<T, Failure> {
        let read = self.record(context.delivery(), /* limit_size */ false).await.and_then(|record| {
            serde_json::from_value(record.to_value(Unset::Included)?).or_else(|_| {
                let event = record.to_event()?;
                einmal::json::decoded(event.data().map(AsRef::as_ref)).map_err(Undecoded::Unreadable)
            })
        });
        read.map_err(|error| match error {
            Undecoded::Unreadable(reason) => Failure::reject(format!("the payload can't be read: {reason}")),
            Undecoded::NotNow(reason) => Failure::unavailable(reason.to_string()),
        })
    }

    async fn record(&self, delivery: &Delivery, limit_size: bool) -> Result<Record, Undecoded> {
        let payload = delivery.payload().cloned().unwrap_or_default();
        let BytesResult::Valid(id, content) = get_bytes_result(Some(&payload)) else {
            let advice = match delivery.header(VALUE_SCHEMA_ID_HEADER).next() {
                Some(_) => "; schema IDs in headers are not supported, so have the producer write the prefix",
                None => "",
            };
            return Err(Undecoded::Unreadable(format!("it has no schema registry prefix{advice}")));
        };
        match self.type_of(id).await? {
            SchemaType::Json => Ok(Record::Json(payload.slice_ref(content))),
            SchemaType::Avro => {
                let schema = Box::pin(self.0.avro.get_schema(id))
                    .await
                    .map_err(|error| self.schema_error(id, &error))?;
                let checked = if limit_size { avro::check_size(&schema.parsed, content) } else { Ok(()) };
                let value = checked.and_then(|()| avro::read(&schema.parsed, content)).map_err(|error| {
                    Undecoded::Unreadable(format!("it does not fit its schema {id}: it {error}"))
                })?;
                Ok(Record::Avro(value, schema))
            }
            SchemaType::Protobuf => match Box::pin(self.0.protobuf.decode_with_context(Some(&payload))).await
            {
                Ok(Some(read)) => Ok(Record::Protobuf(read.value)),
                // The decoder caches schema errors but not payload errors, so a cached one is not the message's fault.
                Err(error) if error.retriable || error.cached => Err(self.schema_error(id, &error)),
                _ => Err(Undecoded::Unreadable(format!("it does not fit its schema {id}"))),
            },
            other => Err(Undecoded::Unreadable(format!("its schema {id} is of the type {other:?}"))),
        }
    }

    /// A registered schema never changes, so waiting for one that can't be parsed would stop the consumer forever.
    fn schema_error(&self, id: u32, error: &SRCError) -> Undecoded {
        // The client's errors differ only in their texts.
        let unparsable =
            ["failed to parse Avro schema", "Supplied raw value", "Error creating proto context"];
        if unparsable.iter().any(|start| error.error.starts_with(start)) {
            let cause = error.cause.as_ref().unwrap_or(&error.error);
            return Undecoded::Unreadable(format!("its schema {id} can't be parsed: {cause}"));
        }
        self.0.avro.remove_errors_from_cache();
        self.0.protobuf.remove_errors_from_cache();
        unavailable(id, error)
    }

    async fn type_of(&self, id: u32) -> Result<SchemaType, Undecoded> {
        if let Some(known) = self.0.types.read().await.get(&id) {
            return Ok(known.clone());
        }
        match Box::pin(get_schema_by_id(id, &self.0.settings)).await {
            Ok(schema) => Ok(self.0.types.write().await.entry(id).or_insert(schema.schema_type).clone()),
            // 40403 is "schema not found". Any other 404 means that the registry's address is wrong, which is not the
            // message's fault.
            Err(error) if error.cause.as_ref().is_some_and(|cause| cause.contains("error_code: 40403")) => {
                Err(Undecoded::Unreadable(format!("the registry does not know its schema {id}")))
            }
            Err(error) => Err(unavailable(id, &error)),
        }
    }
}

#[async_trait]
impl Format for SchemaRegistry {
    async fn decode(&self, delivery: &Delivery) -> Result<Decoded, Undecoded> {
        if delivery.payload().is_none() {
            return Ok(Decoded::One(Event::tombstone()));
        }
        self.record(delivery, /* limit_size */ true).await?.to_event().map(Decoded::One)
    }
}

/// Returns the error for a schema that can't be fetched. It omits the cause, which can contain the registry's
/// address.
fn unavailable(id: u32, error: &SRCError) -> Undecoded {
    Undecoded::NotNow(NotNow::new(format!("the schema {id} could not be fetched: {}", error.error)))
}

/// Hides the settings, because they can contain a password.
impl fmt::Debug for SchemaRegistry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SchemaRegistry").finish_non_exhaustive()
    }
}
