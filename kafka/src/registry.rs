//! Decodes payloads in the schema registry wire format, for JSON Schema, Avro and Protobuf.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use einmal::{Context, Delivery, Failure, IdSource, NotNow, Undecoded};
use schema_registry_converter::async_impl::avro::AvroDecoder;
use schema_registry_converter::async_impl::proto_decoder::ProtoDecoder;
use schema_registry_converter::async_impl::schema_registry::{SrSettings, get_schema_by_id};
use schema_registry_converter::error::SRCError;
use schema_registry_converter::prost_reflect::SerializeOptions;
use schema_registry_converter::schema_registry_common::{BytesResult, SchemaType, get_bytes_result};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::RwLock;

/// Decodes payloads that Confluent's serializers wrote, using the schemas of a registry. Each schema is fetched on
/// first use. Clones share the schema cache.
///
/// ```no_run
/// use einmal::{Context, Failure, Identify};
/// use einmal_kafka::{SchemaRegistry, SrSettings};
///
/// let registry = SchemaRegistry::new(SrSettings::new("http://localhost:8081".to_owned()));
/// let identify = Identify::new([registry.id_at("/payment_id")]);
/// let handler = move |context: Context| {
///     let registry = registry.clone();
///     async move {
///         let payment: serde_json::Value = registry.read(&context).await?;
///         Ok::<(), Failure>(())
///     }
/// };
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
    ///
    /// While the registry is unavailable or refuses the login, messages with an uncached schema wait. That does not
    /// count as an attempt.
    #[must_use]
    pub fn id_at(&self, pointer: impl Into<Arc<str>>) -> IdSource {
        let registry = self.clone();
        IdSource::decoded(pointer, move |delivery| {
            let registry = registry.clone();
            // Skip Protobuf defaults, because all messages without an ID would otherwise share the ID 0.
            async move {
                registry.decode(&delivery, /* with_defaults */ false).await
            }
        })
    }

    /// Decodes the payload as `T`. JSON is not validated against its schema.
    ///
    /// # Errors
    /// Returns a rejection if the payload can't be decoded, and a retryable failure while the registry is
    /// unavailable.
    pub async fn read<T: DeserializeOwned>(&self, context: &Context) -> Result<T, Failure> {
        let reject = |reason: &str| Failure::reject(format!("the payload can't be read: {reason}"));
        match self.decode(context.delivery(), /* with_defaults */ true).await {
            Ok(value) => serde_json::from_value(value).map_err(|error| match error.to_string() {
                // Only this error is safe to show, because the others can quote a value from the payload.
                message if message.starts_with("missing field `") => reject(&message),
                _ => reject("a value does not have the expected type"),
            }),
            Err(Undecoded::Unreadable(reason)) => Err(reject(&reason)),
            Err(Undecoded::NotNow(reason)) => Err(Failure::retry(reason.to_string())),
        }
    }

    async fn decode(&self, delivery: &Delivery, with_defaults: bool) -> Result<Value, Undecoded> {
        let (RegistryInner { avro, protobuf, .. }, payload) =
            (&*self.0, delivery.payload().map(AsRef::as_ref));
        let BytesResult::Valid(id, content) = get_bytes_result(payload) else {
            return Err(Undecoded::Unreadable("it has no schema registry prefix".to_owned()));
        };
        let decoded = match self.type_of(id).await? {
            SchemaType::Json => Ok(einmal::json::read(content).ok()),
            SchemaType::Avro => Box::pin(avro.decode(payload)).await.map(|read| read.value.try_into().ok()),
            SchemaType::Protobuf => Box::pin(protobuf.decode_with_context(payload)).await.map(|read| {
                let options =
                    SerializeOptions::new().use_proto_field_name(true).stringify_64_bit_integers(false);
                let options = options.skip_default_fields(!with_defaults);
                read?.value.serialize_with_options(serde_json::value::Serializer, &options).ok()
            }),
            other => return Err(Undecoded::Unreadable(format!("its schema {id} is of the type {other:?}"))),
        };
        match decoded {
            Ok(Some(value)) => Ok(value),
            // The decoders cache schema errors but not payload errors, so a cached error is not the message's fault.
            Err(error) if error.retriable || error.cached => {
                avro.remove_errors_from_cache();
                protobuf.remove_errors_from_cache();
                Err(unavailable(id, &error))
            }
            _ => {
                Err(Undecoded::Unreadable(format!("it does not fit its schema {id}, or has NaN or Infinity")))
            }
        }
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
