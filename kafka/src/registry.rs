//! Decodes payloads in the schema registry wire format, for JSON Schema, Avro and Protobuf.

mod avro;
mod cache;
mod client;
mod protobuf;
mod record;

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use einmal::format::{Decoded, Event, Format};
use einmal::{Context, Delivery, Failure, IdSource, Undecoded};
use schema_registry_converter::async_impl::schema_registry::SrSettings;
use schema_registry_converter::schema_registry_common::VALUE_SCHEMA_ID_HEADER;
use serde::de::DeserializeOwned;

use self::cache::Cache;
use self::client::SchemaId;
use self::record::{Encoded, Record, Unset};

/// The [`Format`] of payloads that Confluent's serializers wrote. Each schema is fetched from the registry on first
/// use. Clones share the schema cache.
///
/// An event's data is the record as JSON, with the schema's field names. Avro decimals, NaN and infinities are strings,
/// which numeric fields accept too. The event's type is the full name of the Avro record or Protobuf message, or of
/// the branch of a root union. Duplicates must have the same named union branches. Fields with their default values
/// are not part of the fingerprint. JSON is not validated against its schema.
///
/// While the registry is unavailable or refuses a schema, a message that needs that schema waits, with the rest of its
/// partition. That does not count as an attempt. A request times out after 30 seconds at the latest.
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
pub struct SchemaRegistry(Arc<Cache>);

impl SchemaRegistry {
    /// Creates a decoder for the registry that `settings` name, without connecting to it.
    #[must_use]
    pub fn new(settings: SrSettings) -> Self {
        Self(Arc::new(Cache::new(settings)))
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
                einmal::__private::json::decoded(event.data().map(AsRef::as_ref))
                    .map_err(Undecoded::Unreadable)
            })
        });
        read.map_err(|error| match error {
            Undecoded::Unreadable(reason) => Failure::reject(format!("the payload can't be read: {reason}")),
            Undecoded::NotNow(reason) => Failure::unavailable(reason.to_string()),
        })
    }

    async fn record(&self, delivery: &Delivery, limit_size: bool) -> Result<Record, Undecoded> {
        let payload = delivery.payload().cloned().unwrap_or_default();
        let position = delivery.position();
        let topic = position.partition().map(|_| position.source());
        let prefix = SchemaId::split(&payload, topic).filter(|(id, _)| matches!(id, SchemaId::Number { .. }));
        let prefixed = prefix.map(|(id, body)| Encoded { id, body: payload.slice_ref(body), header: None });
        let header = delivery.header(VALUE_SCHEMA_ID_HEADER).last().flatten();
        let by_header = header.and_then(|header| SchemaId::split(header, topic));
        let by_header = by_header.map(|(id, rest)| Encoded { id, body: payload.clone(), header: Some(rest) });
        match (by_header, prefixed) {
            (None, None) => Err(Undecoded::Unreadable(format!(
                "it has no schema registry prefix, and no valid header `{VALUE_SCHEMA_ID_HEADER}`"
            ))),
            (Some(only), None) | (None, Some(only)) => self.read_encoded(&only, limit_size).await,
            // Either an Avro body starts with a zero, or a service has copied the header from another record.
            (Some(by_header), Some(prefixed)) => {
                if self.0.is_refused(&by_header.id)
                    && let Ok(record) = self.read_encoded(&prefixed, limit_size).await
                {
                    return Ok(record);
                }
                match self.read_encoded(&by_header, limit_size).await {
                    Err(error)
                        if matches!(error, Undecoded::Unreadable(_)) || self.0.is_refused(&by_header.id) =>
                    {
                        match self.read_encoded(&prefixed, limit_size).await {
                            Err(Undecoded::Unreadable(_)) => Err(error),
                            read => read,
                        }
                    }
                    read => read,
                }
            }
        }
    }

    async fn read_encoded(&self, encoded: &Encoded<'_>, limit_size: bool) -> Result<Record, Undecoded> {
        let id = &encoded.id;
        let schema = self.0.get(id).await.map_err(|error| error.into_undecoded(id))?;
        let record = Record::read(schema, encoded, limit_size);
        record.map_err(|error| Undecoded::Unreadable(format!("it does not fit its schema {id}: it {error}")))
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

/// Hides the settings, because they can contain a password.
impl fmt::Debug for SchemaRegistry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SchemaRegistry").finish_non_exhaustive()
    }
}
