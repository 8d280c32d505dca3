//! Fetches a schema and its references, with the requests that Confluent's own clients send.

use std::error::Error;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use einmal::{NotNow, Undecoded};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use schema_registry_converter::async_impl::schema_registry::{SrSettings, perform_sr_call};
use schema_registry_converter::schema_registry_common::{RawError, RawRegisteredSchema, SrCall};
use uuid::Uuid;

/// `SrSettings::new` has no timeout, so a dead connection would block its schema forever. This is the default of
/// `SrSettings::new_builder`.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');

#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) enum SchemaId {
    /// A number is unique only within a context, which the registry finds by the topic's subject.
    Number {
        number: u32,
        topic: Option<Arc<str>>,
    },
    Guid(Uuid),
}

impl SchemaId {
    /// Splits the ID off a payload or a header.
    pub(super) fn split<'a>(bytes: &'a [u8], topic: Option<&Arc<str>>) -> Option<(Self, &'a [u8])> {
        match bytes.split_first()? {
            (0, rest) => {
                let (number, rest) = rest.split_first_chunk::<4>()?;
                Some((Self::Number { number: u32::from_be_bytes(*number), topic: topic.cloned() }, rest))
            }
            (1, rest) => {
                let (guid, rest) = rest.split_first_chunk::<16>()?;
                Some((Self::Guid(Uuid::from_bytes(*guid)), rest))
            }
            _ => None,
        }
    }
}

impl fmt::Display for SchemaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number { number, .. } => write!(f, "{number}"),
            Self::Guid(guid) => write!(f, "{guid}"),
        }
    }
}

#[derive(Clone)]
pub(super) enum LookupError {
    /// The registry does not have the schema, or the described reference.
    Unknown(Option<String>),
    Unparsable(String),
    /// The registry's address is wrong, or its version lacks the request. Neither is the message's fault.
    NoRoute,
    /// The registry is available, but refuses this request.
    Refused(String),
    Unavailable(String),
}

impl LookupError {
    pub(super) fn into_undecoded(self, id: &SchemaId) -> Undecoded {
        let not_now = |cause: &str| {
            Undecoded::NotNow(NotNow::new(format!("the schema {id} could not be fetched: {cause}")))
        };
        Undecoded::Unreadable(match self {
            Self::Unknown(None) => format!("the registry does not know its schema {id}"),
            Self::Unknown(Some(reference)) => {
                format!("its schema {id} refers to {reference}, which the registry does not know")
            }
            Self::Unparsable(cause) => format!("its schema {id} can't be parsed: {cause}"),
            Self::NoRoute => return not_now("the response is 404 Not Found; check the registry's address"),
            Self::Refused(cause) | Self::Unavailable(cause) => return not_now(&cause),
        })
    }
}

/// The texts that make up a schema.
pub(super) struct Sources {
    pub(super) schema_type: String,
    pub(super) root: String,
    /// The names and texts of all direct and indirect references, depth first.
    pub(super) references: Vec<(String, String)>,
}

pub(super) async fn fetch(settings: &SrSettings, id: &SchemaId) -> Result<Sources, LookupError> {
    let root = fetch_root(settings, id).await?;
    let mut wanted = match root.schema_type.as_deref() {
        // JSON is not validated, so its references are not needed.
        Some("JSON") => Vec::new(),
        _ => references_of(&root, root.subject.as_deref().unwrap_or_default()),
    };
    let mut references: Vec<(String, String)> = Vec::new();
    while let Some(Reference { name, subject, version }) = wanted.pop() {
        if references.iter().any(|(known, _)| *known == name) {
            continue;
        }
        // An old record must stay readable after its subjects were soft-deleted.
        let path = format!("subjects/{}/versions/{version}?deleted=true", escape(&subject));
        let described = format!("version {version} of the subject {subject:?}");
        let schema = get(settings, &path).await.map_err(|error| match error {
            LookupError::Unknown(_) => LookupError::Unknown(Some(described)),
            LookupError::Refused(cause) => LookupError::Refused(format!("{described}: {cause}")),
            LookupError::Unavailable(cause) => LookupError::Unavailable(format!("{described}: {cause}")),
            other => other,
        })?;
        wanted.extend(references_of(&schema, &subject));
        references.push((name, schema.schema.unwrap_or_default()));
    }
    let schema_type = root.schema_type.unwrap_or_else(|| "AVRO".to_owned());
    Ok(Sources { schema_type, root: root.schema.unwrap_or_default(), references })
}

async fn fetch_root(settings: &SrSettings, id: &SchemaId) -> Result<RawRegisteredSchema, LookupError> {
    let SchemaId::Number { topic, .. } = id else {
        return get(settings, &format!("schemas/guids/{id}?deleted=true")).await;
    };
    let path = format!("schemas/ids/{id}?deleted=true");
    if let Some(topic) = topic {
        let in_subject = get(settings, &format!("{path}&subject={}-value", escape(topic))).await;
        // Producers may name their subjects differently, and a registry need not fall back by itself.
        if !matches!(
            in_subject,
            Err(LookupError::Unknown(_) | LookupError::NoRoute | LookupError::Refused(_))
        ) {
            return in_subject;
        }
    }
    get(settings, &path).await
}

struct Reference {
    name: String,
    subject: String,
    version: u32,
}

/// Returns the references in reverse. They inherit the context of `parent`, which is written `:.context:subject`.
fn references_of(schema: &RawRegisteredSchema, parent: &str) -> Vec<Reference> {
    let context = parent.strip_prefix(":.").and_then(|rest| rest.split_once(':'));
    let references = schema.references.iter().flatten().rev().map(|reference| {
        let subject = match context.filter(|_| !reference.subject.starts_with(":.")) {
            Some((context, _)) => format!(":.{context}:{}", reference.subject),
            None => reference.subject.clone(),
        };
        Reference { name: reference.name.clone(), subject, version: reference.version }
    });
    references.collect()
}

fn escape(subject: &str) -> String {
    utf8_percent_encode(subject, ESCAPED).to_string()
}

/// The errors omit the client's cause, which can contain the registry's address.
async fn get(settings: &SrSettings, path: &str) -> Result<RawRegisteredSchema, LookupError> {
    // `SrSettings` hides its addresses and credentials, and no call takes a query. But a GUID is appended verbatim to
    // `schemas/guids/`, so it can be a relative URL. The client resolves that before it sends the request.
    let relative = format!("../../{path}#");
    let request = Box::pin(perform_sr_call(settings, SrCall::GetByGuid(&relative)));
    let error = match tokio::time::timeout(REQUEST_TIMEOUT, request).await {
        Ok(Ok(schema)) if schema.schema.is_some() => return Ok(schema),
        Ok(Ok(_)) => return Err(LookupError::Unavailable("the response has no schema".to_owned())),
        Ok(Err(error)) => error,
        Err(_) => return Err(LookupError::Unavailable(format!("no response within {REQUEST_TIMEOUT:?}"))),
    };
    let code =
        error.source().and_then(|source| source.downcast_ref::<RawError>()).map(|body| body.error_code);
    Err(match code {
        // The subject, the version or the schema was not found.
        Some(40401..=40403) => LookupError::Unknown(None),
        // The client reports the status only as text.
        _ if error.error.contains("status 404") => LookupError::NoRoute,
        _ if ["status 400", "status 403", "status 422"].iter().any(|status| error.error.contains(status)) => {
            LookupError::Refused(error.error)
        }
        _ => LookupError::Unavailable(error.error),
    })
}
