//! Caches parsed schemas. All messages that need a schema share one lookup and one backoff, and wait for no other schema.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use einmal::Backoff;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use schema_registry_converter::async_impl::schema_registry::SrSettings;
use tokio_util::task::AbortOnDropHandle;

use super::avro::AvroSchema;
use super::client::{self, LookupError, SchemaId, Sources};
use super::protobuf::ProtobufSchema;

/// Callers wait for the delayed lookup, so the delay must stay well below their timeouts.
const BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(5), Duration::from_secs(1));

/// From this size, the cache forgets whatever is not a schema, because a malformed payload can have any ID.
const PRUNE_AT: usize = 4096;

#[derive(Clone)]
pub(super) enum Schema {
    Json,
    Avro(Arc<AvroSchema>),
    Protobuf(Arc<ProtobufSchema>),
}

type Lookup = Shared<BoxFuture<'static, Result<Schema, LookupError>>>;

struct Entry {
    lookup: Lookup,
    /// The number of lookups that have failed before this one.
    failures: u32,
}

pub(super) struct Cache {
    settings: SrSettings,
    entries: Mutex<HashMap<SchemaId, Entry>>,
}

impl Cache {
    pub(super) fn new(settings: SrSettings) -> Self {
        Self { settings, entries: Mutex::default() }
    }

    pub(super) async fn get(&self, id: &SchemaId) -> Result<Schema, LookupError> {
        self.lookup(id).await
    }

    /// Returns whether the last lookup has found that the registry lacks or refuses the request for `id`.
    pub(super) fn is_refused(&self, id: &SchemaId) -> bool {
        self.lock().get(id).is_some_and(|entry| {
            matches!(entry.lookup.peek(), Some(Err(LookupError::NoRoute | LookupError::Refused(_))))
        })
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<SchemaId, Entry>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lookup(&self, id: &SchemaId) -> Lookup {
        let mut entries = self.lock();
        let failures = match entries.get(id).map(|entry| (entry, entry.lookup.peek())) {
            // A registered schema never changes, so one that can't be parsed is cached too.
            Some((entry, None | Some(Ok(_) | Err(LookupError::Unparsable(_))))) => {
                return entry.lookup.clone();
            }
            None | Some((_, Some(Err(LookupError::Unknown(_))))) => 0,
            Some((entry, Some(Err(_)))) => entry.failures.saturating_add(1),
        };
        if entries.len() >= PRUNE_AT {
            entries.retain(|_, entry| matches!(entry.lookup.peek(), Some(Ok(_))));
        }
        let lookup = spawn_lookup(self.settings.clone(), id.clone(), failures);
        entries.insert(id.clone(), Entry { lookup: lookup.clone(), failures });
        lookup
    }
}

/// The task outlasts a caller's timeout, so that a schema with many references arrives from a slow registry too.
fn spawn_lookup(settings: SrSettings, id: SchemaId, failures: u32) -> Lookup {
    let task = AbortOnDropHandle::new(tokio::spawn(async move {
        if failures > 0 {
            tokio::time::sleep(BACKOFF.ceiling(failures)).await;
        }
        parse(&client::fetch(&settings, &id).await?).map_err(LookupError::Unparsable)
    }));
    let result = task.map(|joined| match joined {
        Ok(result) => result,
        Err(error) if error.is_panic() => Err(LookupError::Unparsable("the parser panicked".to_owned())),
        Err(_) => Err(LookupError::Unavailable("the lookup was cancelled".to_owned())),
    });
    result.boxed().shared()
}

fn parse(sources: &Sources) -> Result<Schema, String> {
    match sources.schema_type.as_str() {
        "JSON" => Ok(Schema::Json),
        "AVRO" => AvroSchema::parse(sources).map(Arc::new).map(Schema::Avro),
        "PROTOBUF" => ProtobufSchema::parse(sources).map(Arc::new).map(Schema::Protobuf),
        other => Err(format!("it is of the unknown type {other:?}")),
    }
}
