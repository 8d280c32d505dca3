//! The [statements](crate::single_write::sql) of a transaction that locks its records from the start, adapted to a
//! client that sends text parameters and cannot pipeline.
//!
//! The first statement also sets the timeouts and checks the connection, which saves a round trip. It fails with
//! [`NOT_OPEN`](crate::single_write::sql::NOT_OPEN) if the connection is not usable.

use super::IS_OPEN;
use super::begin::{LIMIT_PARAMS, SET_LIMITS};
use crate::commit::NOT_HELD_MESSAGE;
use crate::durability::preserve_commit_level;
use crate::settle::bytea_array_literal;
use crate::single_write::Statements;
use crate::store::StoreInner;

/// Selects one row per applied request, and none if the server was made read-only since the transaction began.
const SETTLE: &str = "SELECT 1 FROM @@settle(
    $1::text::bytea[], $2::text::bytea[], $3::text::int8[], $4::text::int8[], $5::text::int2[], $6::text::int8[],
    $7::text::bytea[], $8::text::bool[], $9::text::int8[], $10::text::int8[], $11::text::int8[], $12::text::int4[]
) s WHERE s.answer < 9 AND s.changed
    AND current_setting('default_transaction_read_only') IN ('off', current_setting('einmal.default_read_only', true))";

/// An SQL condition that removes finished entries from their queues. The subquery runs at most once per statement.
const REMOVE: &str = "(SELECT @@queue_attach('{}', '{}', '{}', '{}', '{}', '{}',
    $13::text::text[], $14::text::int8[], $15::text::int8[], $16::text::int4[], '{t}'))";

#[derive(Debug)]
pub(super) struct TextStatements {
    pub(super) insert_one: String,
    pub(super) insert_many: String,
    pub(super) lock_claims: String,
    /// Both forms take a maximum age in seconds as their last parameter, and select no row in an older transaction.
    pub(super) finish_one: String,
    pub(super) finish_many: String,
    /// The templates of [`Self::finish_and_commit`].
    joined_one: String,
    joined_many: String,
    pub(super) settle: String,
    pub(super) settle_and_remove: String,
    pub(super) delete_unused: String,
}

impl TextStatements {
    pub(super) fn new(store: &StoreInner) -> Self {
        let first = Statements::with_guard(&store.names, "@SET_LIMITS");
        let with_limits = |sql: &str, types: &[&str]| {
            let set_limits = format!(
                "(SELECT set_config('einmal.lock_timeout', current_setting('lock_timeout'), true)
                FROM ({} OFFSET 0) limits) IS NOT NULL",
                *SET_LIMITS
            );
            bind(sql, LIMIT_PARAMS, types).replace("@SET_LIMITS", &set_limits)
        };
        let insert_types = |bytes| [bytes, bytes, bytes, "int8", "int8", "int8"];
        let insert = |sql: &str, bytes| {
            with_limits(&sql.replace("$7", "current_setting('einmal.lock_timeout')"), &insert_types(bytes))
        };
        let one = first.insert_one.replace("$3", "nullif($3, '')");

        let last = Statements::with_guard(&store.names, IS_OPEN);
        let finish = |sql: &str, types: &[&str]| {
            bind(
                &format!("{sql} HAVING date_part('epoch', clock_timestamp() - now()) <= ${}", types.len()),
                0,
                types,
            )
        };
        let joined = |sql: &str| format!("{sql}; COMMIT AND CHAIN");
        let settle_if = |condition: &str| {
            preserve_commit_level(&store.names.render(&format!("{SETTLE} AND {condition}")))
        };
        Self {
            insert_one: insert(&one, "bytea"),
            insert_many: insert(&first.insert_many, "bytea[]"),
            lock_claims: with_limits(&first.lock_claims, &["bytea[]"; 2]),
            finish_one: finish(&last.finish_one, &["float8"]),
            finish_many: finish(
                &last.finish_many,
                &["int8", "bytea[]", "bytea[]", "int2[]", "int8", "float8"],
            ),
            joined_one: joined(&last.finish_one),
            joined_many: joined(&last.finish_unchanged),
            settle: settle_if(IS_OPEN),
            settle_and_remove: settle_if(&format!("CASE WHEN {IS_OPEN} THEN {REMOVE} END")),
            delete_unused: bind(&last.delete_unused, 0, &["bytea[]"]),
        }
    }

    /// Returns the last statement for `completed` outcomes that don't change, followed by the commit. Nobody reads its
    /// rows before the commit runs, so it can refuse only by raising an error.
    ///
    /// A request with two statements can't have parameters. The chained transaction is the one that the client ends.
    pub(super) fn finish_and_commit(&self, completed: usize) -> String {
        let sql = if completed == 1 { &self.joined_one } else { &self.joined_many };
        sql.replace("$1", &completed.to_string())
    }
}

/// Returns a request that runs `settle` with its `params` as literals, fails unless that selects `count` rows, and commits.
///
/// The server shows only the start of a long query, so the comment lets
/// [`find_hanging_commit`](crate::silence::find_hanging_commit) recognize this one.
pub(super) fn settle_and_commit(settle: &str, params: &[String], count: usize) -> String {
    // From the back, because `$1` is a prefix of `$10`.
    let settle = params.iter().enumerate().rfold(settle.to_owned(), |sql, (index, param)| {
        sql.replace(&format!("${}", index + 1), &literal(param))
    });
    format!(
        "/* COMMIT */ SELECT CASE WHEN count(*) <> {count} THEN ({NOT_HELD_MESSAGE} || count(*))::boolean END
        FROM ({settle}) applied; COMMIT AND CHAIN"
    )
}

/// Quotes `text`. It also escapes `$`, so that no part of a queue's name is taken for a placeholder.
fn literal(text: &str) -> String {
    format!("E'{}'", text.replace('\\', r"\\").replace('\'', "''").replace('$', r"\x24"))
}

pub(super) fn bytea_array(items: &[impl AsRef<[u8]>]) -> String {
    bytea_array_literal(items.iter().map(Some))
}

/// Casts the parameters of `sql`, at most nine, from text to `types`, and adds `offset` to their numbers.
fn bind(sql: &str, offset: usize, types: &[&str]) -> String {
    (1..).zip(types).fold(sql.replace('$', "$?"), |sql, (number, name): (usize, _)| {
        sql.replace(&format!("$?{number}"), &format!("${}::text::{name}", offset + number))
    })
}
