//! Builds the statements and arguments for the queue changes that are stored with an outcome: entries to add, and
//! finished entries to remove. The general case calls the SQL function `queue_attach`.

use einmal::store::queue::{Entry, QueueChanges};
use tokio_postgres::types::Type;

use super::placeholders;
use crate::config::Names;
use crate::durability::{COMMIT_LEVEL, preserve_commit_level};
use crate::pool::Param;
use crate::record::micros;
use crate::settle::{bytea_array_literal, text_array};
use crate::store::StoreInner;

/// Inserts one entry without a delay, which is what most handlers send. With a `@FROM` clause, it inserts the entry
/// only if that clause has a row. This is cheaper than `queue_attach`, which sets up three statements again in every
/// transaction.
const INSERT_ONE_ENTRY: &str = "put AS (
    INSERT INTO @@queue_ready SELECT nextval('@@queue_numbers'), @ORDER, @@now(), @ORDER & 15, false, @QUEUE, @ID, @BODY @FROM
    RETURNING at
)
INSERT INTO @@queue_counts AS c SELECT 1, octet_length(@BODY), put.at, pg_backend_pid(), false, @QUEUE, '' FROM put
ON CONFLICT (queue, writer, dead, reason) DO UPDATE SET entries = c.entries + 1, bytes = c.bytes + excluded.bytes, at = excluded.at";

/// The call of `queue_attach` for a client that sends all parameters as text.
const WITH_TEXT_PARAMS: &str = "SELECT 1 WHERE @IF @@queue_attach(
    $1::text::text[], $2::text::bytea[], $3::text::int8[], $4::text::int8[], $5::text::bytea[], $6::text::int4[],
    $7::text::text[], $8::text::int8[], $9::text::int8[], $10::text::int4[], '{t}'
) @END";

#[derive(Debug)]
pub(crate) struct Statements {
    /// The call of `queue_attach`, which handles any changes.
    pub(super) any: String,
    /// The statement for exactly one new entry without a delay.
    one: String,
    pub(crate) text_params: String,
    /// Writes nothing and returns no row, unless an inbox began the transaction and it is still open.
    pub(crate) text_params_if_open: String,
}

impl Statements {
    pub(super) fn new(names: &Names) -> Self {
        let text_params = |before, after| {
            preserve_commit_level(
                &names.render(&WITH_TEXT_PARAMS.replace("@IF", before).replace("@END", after)),
            )
        };
        Self {
            any: preserve_commit_level(
                &names.render(&format!("SELECT @@queue_attach({}, '{{t}}')", placeholders(1, 10))),
            ),
            one: names.render(&format!(
                "WITH {} RETURNING set_config('synchronous_commit', {COMMIT_LEVEL}, true)",
                one(1, "")
            )),
            text_params: text_params("", ""),
            text_params_if_open: text_params(
                "CASE WHEN current_setting('einmal.tx', true) = 'open' THEN",
                "END",
            ),
        }
    }
}

/// Returns [`INSERT_ONE_ENTRY`] with its placeholders numbered from `first`.
pub(super) fn one(first: usize, from: &str) -> String {
    let named = (first..).zip(["@QUEUE", "@ID", "@ORDER", "@BODY"]);
    named.fold(INSERT_ONE_ENTRY.replace("@FROM", from), |sql, (index, name)| {
        sql.replace(name, &format!("${index}"))
    })
}

/// The arguments of `queue_attach`. An entry's owner is the position of its request in the call, starting at 1.
#[derive(Default)]
pub(crate) struct AttachArguments<'a> {
    queues: Vec<&'a str>,
    ids: Vec<&'a [u8]>,
    orders: Vec<i64>,
    delays: Vec<i64>,
    bodies: Vec<&'a [u8]>,
    owners: Vec<i32>,
    finished_queues: Vec<&'a str>,
    finished_orders: Vec<i64>,
    finished_numbers: Vec<i64>,
    finished_owners: Vec<i32>,
}

impl<'a> AttachArguments<'a> {
    /// Collects the changes, each paired with its owner: the position of its request, starting at 1.
    pub(crate) fn new(changes: impl IntoIterator<Item = (i32, &'a QueueChanges)>) -> Self {
        let mut all = Self::default();
        for (owner, QueueChanges { entries, done }) in changes {
            entries.iter().for_each(|entry| all.add(owner, entry));
            if let Some((queue, location)) = done {
                all.finished_queues.push(queue.as_str());
                all.finished_orders.push(location.order.cast_signed());
                all.finished_numbers.push(location.number.cast_signed());
                all.finished_owners.push(owner);
            }
        }
        all
    }

    pub(super) fn add(&mut self, owner: i32, entry: &'a Entry) {
        self.queues.push(entry.queue.as_str());
        self.ids.push(entry.id.as_bytes());
        self.orders.push(entry.order.cast_signed());
        self.delays.push(micros(entry.delay));
        self.bodies.push(&entry.body);
        self.owners.push(owner);
    }

    /// Returns the parameters. The first five describe only the new entries.
    pub(super) fn params(&self) -> [Param<'_>; 10] {
        [
            (&self.queues, Type::TEXT_ARRAY),
            (&self.ids, Type::BYTEA_ARRAY),
            (&self.orders, Type::INT8_ARRAY),
            (&self.delays, Type::INT8_ARRAY),
            (&self.bodies, Type::BYTEA_ARRAY),
            (&self.owners, Type::INT4_ARRAY),
            (&self.finished_queues, Type::TEXT_ARRAY),
            (&self.finished_orders, Type::INT8_ARRAY),
            (&self.finished_numbers, Type::INT8_ARRAY),
            (&self.finished_owners, Type::INT4_ARRAY),
        ]
    }

    /// Returns the parameters of [`INSERT_ONE_ENTRY`], if the only change is one new entry without a delay.
    pub(super) fn single_entry_params(&self) -> Option<[Param<'_>; 4]> {
        let ([0], []) = (self.delays.as_slice(), self.finished_owners.as_slice()) else { return None };
        Some([
            (self.queues.first()?, Type::TEXT),
            (self.ids.first()?, Type::BYTEA),
            (self.orders.first()?, Type::INT8),
            (self.bodies.first()?, Type::BYTEA),
        ])
    }

    /// Returns the statement that writes all changes, and its parameters. Every change must have the owner 1. Behind
    /// a pooler it always calls `queue_attach`, because only functions keep their plans there.
    pub(crate) fn statement<'s>(&'s self, store: &'s StoreInner) -> (&'s str, Vec<Param<'s>>) {
        match self.single_entry_params().filter(|_| !store.connections.pooler) {
            Some(params) => (&store.queue.attach.one, params.into()),
            None => (&store.queue.attach.any, self.params().into()),
        }
    }

    pub(crate) fn text_params(&self) -> [String; 10] {
        let quoted = |name: &&str| Some(format!("\"{}\"", name.replace('\\', r"\\").replace('"', "\\\"")));
        let bytes = |all: &[&[u8]]| bytea_array_literal(all.iter().map(Some));
        [
            text_array(self.queues.iter().map(quoted)),
            bytes(&self.ids),
            text_array(self.orders.iter().map(Some)),
            text_array(self.delays.iter().map(Some)),
            bytes(&self.bodies),
            text_array(self.owners.iter().map(Some)),
            text_array(self.finished_queues.iter().map(quoted)),
            text_array(self.finished_orders.iter().map(Some)),
            text_array(self.finished_numbers.iter().map(Some)),
            text_array(self.finished_owners.iter().map(Some)),
        ]
    }
}
