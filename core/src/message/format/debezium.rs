//! [`Debezium`], the records of Debezium's PostgreSQL connector.
//!
//! The IDs rest on these properties, which the records in `tests/data/debezium` show:
//!
//! - A resent change keeps `source.lsn`, but not `ts_ms` or `source.sequence`.
//! - `transaction.total_order` starts again if Debezium 3.1 resumes inside a transaction, so only rows without a key
//!   use it.
//! - An LSN is shared by the rows of a snapshot or a `COPY`, by the tables of a `TRUNCATE`, and by the delete and the
//!   insert that change a primary key.
//! - The rows of an incremental snapshot have no LSN.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, PoisonError};

use async_trait::async_trait;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use sha2::{Digest, Sha256};

use super::connect::{Unwrapped, read_object};
use super::{Decoded, Event, Format, Undecoded};
use crate::message::delivery::Delivery;
use crate::message::payload;

const ALTERNATIVE: &str = "use `.format(KafkaConnect)` with an ID source that is unique for each change";
const LOST_DELETION: &str = "this tombstone follows a gap in the offsets, so compaction may have removed Debezium's \
    delete event: if the source no longer has the row with this key, delete it from your copy, and then archive this \
    dead letter";

/// The format of Debezium's PostgreSQL connector with the JSON converter. Other connectors' changes are dead-lettered.
///
/// The handler gets the change event with `before`, `after`, `source` and `op`, and with decimals as in
/// [`KafkaConnect`](super::KafkaConnect). The event type is `op`. Tombstones, heartbeats and transaction markers are
/// skipped. For a record of the outbox router, the handler gets the outbox row's payload, and the ID is the header `id`.
///
/// Compaction leaves only the tombstone of a delete. So Einmal's Kafka consumer dead-letters a tombstone that follows a
/// gap in the offsets, unless it has just read that row's delete event, or the policy is
/// [`PassOver`](crate::Tombstones::PassOver). To avoid such dead letters, set the topic's `min.compaction.lag.ms` above
/// your consumer's longest lag.
///
/// A change is identified by its table, LSN, operation and row, so it is a duplicate when a restarted connector resends
/// it. There are two exceptions:
///
/// - Each snapshot reads its rows anew, so they run again.
/// - A resent insert without a record key looks like a second, equal row of one `COPY`. It runs again unless the
///   connector has `provide.transaction.metadata=true`. Even then, it can run again if the connector resumes inside
///   its transaction.
///
/// Don't set `message.key.columns` for a table that can have completely equal rows. In a snapshot or `COPY`, they would
/// count as one.
///
/// # Examples
///
/// ```
/// use einmal::format::Debezium;
///
/// let settings = einmal::Settings::default().format(Debezium);
/// ```
#[derive(Clone, Copy, Debug, Default)]
pub struct Debezium;

#[async_trait]
impl Format for Debezium {
    async fn decode(&self, delivery: &Delivery) -> Result<Decoded, Undecoded> {
        let is_outbox = delivery.header("id").flatten().next().is_some();
        let Some(value) = delivery.json().filter(|json| !json.is_empty()).and_then(Unwrapped::new) else {
            // A table's tombstone only repeats the delete before it. A resent tombstone has no ID, so it would delete
            // a row that was created again.
            return match (is_outbox, delivery.marks().is_tombstone_after_gap) {
                (true, _) => Ok(Decoded::One(Event::tombstone())),
                (false, true) => Err(Undecoded::Unreadable(LOST_DELETION.to_owned())),
                (false, false) => Ok(Decoded::Skip),
            };
        };
        match read_object::<Change<'_>>(&value.payload)
            .filter(|change| change.source.connector == "postgresql")
        {
            Some(change) => change.event(value.data()?, delivery).map(Decoded::One),
            None if is_outbox => Ok(Decoded::One(Event::new(expanded(value.data()?)))),
            None if is_marker(&value.payload) => Ok(Decoded::Skip),
            None => Err(Undecoded::Unreadable(refusal(&value.payload))),
        }
    }
}

/// For adapters: returns whether `delivery` is Debezium's event for a deleted row.
#[must_use]
pub fn is_debezium_deletion(delivery: &Delivery) -> bool {
    let value = delivery.json().and_then(Unwrapped::new);
    value
        .is_some_and(|value| read_object::<Change<'_>>(&value.payload).is_some_and(|change| change.op == "d"))
}

type Members<'a> = BTreeMap<String, &'a RawValue>;

/// A change event. It serializes to the members that duplicates must share.
#[derive(Deserialize, Serialize)]
struct Change<'a> {
    op: String,
    #[serde(borrow)]
    before: Option<&'a RawValue>,
    #[serde(borrow)]
    after: Option<Members<'a>>,
    #[serde(borrow)]
    message: Option<&'a RawValue>,
    #[serde(skip_serializing)]
    source: Source,
    #[serde(skip_serializing)]
    transaction: Option<Transaction>,
    /// When the connector processed the change.
    #[serde(skip_serializing)]
    ts_ns: Option<i64>,
}

#[derive(Deserialize)]
struct Source {
    connector: String,
    name: String,
    db: String,
    schema: String,
    table: String,
    lsn: Option<i64>,
    sequence: Option<String>,
    ts_ms: Option<i64>,
}

#[derive(Deserialize)]
struct Transaction {
    total_order: Option<u64>,
}

impl Change<'_> {
    fn event(&self, data: Bytes, delivery: &Delivery) -> Result<Event, Undecoded> {
        let compared = Event::json(self)?.data().cloned().unwrap_or_default();
        let event = Event::new(data).with_type(&self.op).compared_by(compared);
        Ok(match self.id(delivery) {
            Some(id) => event.with_id(id),
            None => event,
        })
    }

    /// Returns `None` if the record has too little to tell it from another change. These IDs are in users' stores, so
    /// their computation must not change.
    fn id(&self, delivery: &Delivery) -> Option<String> {
        let Source { name, db, schema, table, lsn, sequence, ts_ms, .. } = &self.source;
        let op = self.op.as_str();
        let mut hash = Sha256::new();
        let mut add = |part: &[u8]| {
            hash.update((part.len() as u64).to_be_bytes());
            hash.update(part);
        };
        for part in [name, db, schema, table] {
            add(part.as_bytes());
        }
        let key = delivery.key().and_then(Unwrapped::new).map(|key| key.payload).unwrap_or_default();
        add(&key);
        let place = match lsn {
            Some(lsn) => lsn.to_string(),
            None if op == "r" => {
                add(sequence.as_deref().unwrap_or_default().as_bytes());
                format!("snapshot-{}", (*ts_ms)?)
            }
            None => return None,
        };
        if matches!(op, "c" | "r") {
            // With `message.key.columns`, rows that share an LSN can share a key too.
            for (column, value) in self.columns() {
                add(column.as_bytes());
                add(value.as_bytes());
            }
            if !self.is_row_key(&key) {
                add(self.occurrence(delivery)?.as_bytes());
            }
        }
        Some(format!("debezium:{schema}.{table}:{place}:{op}:{}", hex::encode(hash.finalize().get(..16)?)))
    }

    /// Returns the new row's columns that are not null, with their values as JSON.
    fn columns(&self) -> impl Iterator<Item = (&str, &str)> {
        let all = self.after.iter().flatten().map(|(column, value)| (column.as_str(), value.get()));
        all.filter(|(_, value)| *value != "null")
    }

    /// Returns whether `key` is made of the row's columns. Outside Kafka, it can be a constant such as a message group.
    fn is_row_key(&self, key: &[u8]) -> bool {
        let is_key = |value: &str| [value, value.trim_matches('"')].iter().any(|text| text.as_bytes() == key);
        key.starts_with(b"{")
            || key.starts_with(b"Struct{")
            || (!key.is_empty() && self.columns().any(|(_, value)| is_key(value)))
    }

    /// Distinguishes equal rows at one LSN. Only the transaction's order can survive a resend, but repeating a row is
    /// better than losing one.
    fn occurrence(&self, delivery: &Delivery) -> Option<String> {
        if self.op == "c" {
            match self.transaction.as_ref().and_then(|transaction| transaction.total_order) {
                Some(order) => return Some(order.to_string()),
                None => warn_of_missing_key(&self.source),
            }
        }
        let position = delivery.position();
        match position.offset() {
            Some(_) => Some(position.to_string()),
            None => self.ts_ns.map(|time| format!("at {time}")),
        }
    }
}

/// Warns once for each table.
fn warn_of_missing_key(source: &Source) {
    const MAX_TABLES: usize = 100;
    static WARNED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    // PostgreSQL's names have at most 63 bytes.
    let table = format!("{:.63}.{:.63}", source.schema, source.table);
    let mut warned = WARNED.lock().unwrap_or_else(PoisonError::into_inner);
    if warned.len() < MAX_TABLES && warned.insert(table.clone()) {
        tracing::warn!(
            ?table,
            "Debezium's records of this table have no key, so an insert that the connector resends runs again, unless \
             the consumer has its own ID source. Set `provide.transaction.metadata=true` on the connector"
        );
    }
}

/// Without `table.expand.json.payload`, the outbox router sends the row's JSON inside a string.
fn expanded(data: Bytes) -> Bytes {
    let is_json = |text: &String| {
        text.trim_start().starts_with(['{', '[']) && payload::read::<&RawValue>(text.as_bytes()).is_ok()
    };
    payload::read::<String>(&data).ok().filter(is_json).map_or(data, Bytes::from)
}

/// Returns whether `json` is a heartbeat or marks the beginning or end of a transaction.
fn is_marker(json: &[u8]) -> bool {
    read_object::<Members<'_>>(json).is_some_and(|members| {
        members.keys().eq(["ts_ms"])
            || ["status", "id", "event_count", "data_collections"]
                .iter()
                .all(|name| members.contains_key(*name))
    })
}

/// The text completes the sentence "the payload can't be read: ".
fn refusal(json: &[u8]) -> String {
    let Ok(value) = payload::read::<serde_json::Value>(json) else {
        return "it is not JSON: the format `Debezium` needs Kafka Connect's `JsonConverter`".to_owned();
    };
    match value.pointer("/source/connector").and_then(|name| name.as_str()) {
        Some(name) if name != "postgresql" => {
            let name = name.escape_debug().take(20).collect::<String>();
            format!(
                "it is from Debezium's connector `{name}`, but only `postgresql` is supported: {ALTERNATIVE}"
            )
        }
        _ => format!(
            "it is neither a Debezium change event nor an outbox record with the header `id`: remove transforms such as \
             `ExtractNewRecordState`, or {ALTERNATIVE}"
        ),
    }
}
