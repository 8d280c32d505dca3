//! The [statements](crate::single_write::sql) of a transaction that locks its records from the start, adapted to a
//! client that sends text parameters and cannot pipeline.
//!
//! The first statement also sets the timeouts and checks the connection, which saves a round trip. It fails with
//! [`NOT_OPEN`](crate::single_write::sql::NOT_OPEN) if the connection is not usable.

use super::functions::{COMPLETE, COMPLETE_TYPES};
use super::{IS_OPEN, TxPool};
use crate::commit::NOT_HELD_MESSAGE;
use crate::config::Names;
use crate::durability::COMMIT_LEVEL;
use crate::server::{CLIENT_CHECK_INTERVAL, DATABASE, NEEDS_CLIENT_CHECK, timeout_millis};
use crate::settle::bytea_array_literal;
use crate::single_write::Statements;
use crate::stale::has_older_statements;

/// The number of parameters of [`FirstStatements::set_limits`].
pub(super) const LIMIT_PARAMS: usize = 6;

/// An SQL condition that is true unless the server was made read-only since the transaction began.
pub(super) const IS_STILL_WRITABLE: &str = "current_setting('default_transaction_read_only') IN ('off', current_setting('einmal.default_read_only', true))";

/// Applies the requests `$1` to `$12`, and then evaluates `@THEN`. It fails with [`NOT_HELD`](crate::commit::NOT_HELD)
/// if one is not applied, or if the server was made read-only since the transaction began.
///
/// The functions overwrite the commit level, so they are called in the argument that follows it. The subqueries of
/// [`preserve_commit_level`](crate::durability::preserve_commit_level) would double the time to plan the statement.
const SETTLE: &str = "SELECT set_config('synchronous_commit', @LEVEL, CASE
    WHEN @IS_STILL_WRITABLE
        AND true = ALL (
            SELECT s.answer < 9 AND s.changed FROM @@settle($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12) s
        )
    THEN @THEN ELSE concat(@MESSAGE)::boolean END) WHERE @OPEN";

/// An SQL condition that removes finished entries from their queues.
const REMOVE: &str = "@@queue_attach('{}', '{}', '{}', '{}', '{}', '{}', $13, $14, $15, $16, '{t}')";

/// The types of the parameters of [`SETTLE`] and [`REMOVE`].
const SETTLE_TYPES: [&str; 16] = [
    "bytea[]", "bytea[]", "int8[]", "int8[]", "int2[]", "int8[]", "bytea[]", "bool[]", "int8[]", "int8[]",
    "int8[]", "int4[]", "text[]", "int8[]", "int8[]", "int4[]",
];

/// The two forms of a statement that settles ordinary claims.
#[derive(Debug)]
pub(super) struct Settle {
    pub(super) with_params: String,
    template: String,
}

impl Settle {
    fn new(names: &Names, sql: &str, types: &[&str]) -> Self {
        let template = names.render(sql);
        Self { with_params: bind(&template, 0, types), template }
    }

    fn many(names: &Names, then: &str) -> Self {
        let parts = [
            ("@IS_STILL_WRITABLE", IS_STILL_WRITABLE),
            ("@LEVEL", COMMIT_LEVEL),
            ("@THEN", then),
            ("@MESSAGE", NOT_HELD_MESSAGE),
            ("@OPEN", IS_OPEN),
        ];
        let sql = parts.iter().fold(SETTLE.to_owned(), |sql, (name, part)| sql.replace(name, part));
        Self::new(names, &sql, &SETTLE_TYPES)
    }

    /// Returns a request that runs the statement with its `params` as literals, and commits.
    ///
    /// The server shows only the start of a long query, so the comment lets
    /// [`find_hanging_commit`](crate::silence::find_hanging_commit) recognize this one.
    pub(super) fn and_commit(&self, params: &[String]) -> String {
        let literals = Vec::from_iter(params.iter().map(|param| literal(param)));
        format!("/* COMMIT */ {}; COMMIT AND CHAIN", fill(&self.template, &literals))
    }
}

/// The statements that can be the first of a transaction.
#[derive(Debug)]
pub(super) struct FirstStatements {
    /// Sets the transaction's timeouts, keeping the user's where they are stricter, as in
    /// [`TimeLimits::within`](crate::begin::TimeLimits::within). It selects no row if the connection is not usable.
    pub(super) set_limits: String,
    pub(super) insert_one: String,
    pub(super) insert_many: String,
    pub(super) lock_claims: String,
}

impl FirstStatements {
    /// Returns the statements without and with the check for stale statements. Both refuse a transaction unless it
    /// `is_writable`, and is in the database that the SQL expression `database` names.
    pub(super) fn both(names: &Names, is_writable: &str, database: &str) -> [Self; 2] {
        let is_fresh = format!("NOT {}", has_older_statements("$6::text::int8"));
        // Every parameter must be used, because some clients leave it to the server to find their types.
        ["$6 = ''", &is_fresh].map(|is_fresh| {
            Self::new(names, &format!("{is_writable} AND {DATABASE} = {database} AND {is_fresh}"))
        })
    }

    fn new(names: &Names, is_usable: &str) -> Self {
        let set_limits = set_limits(is_usable);
        let is_set = format!(
            "(SELECT set_config('einmal.lock_timeout', current_setting('lock_timeout'), true)
            FROM ({set_limits} OFFSET 0) limits) IS NOT NULL"
        );
        let first = Statements::with_guard(names, "@SET_LIMITS");
        let with_limits =
            |sql: &str, types: &[&str]| bind(sql, LIMIT_PARAMS, types).replace("@SET_LIMITS", &is_set);
        let insert_types = |bytes| [bytes, bytes, bytes, "int8", "int8", "int8"];
        let insert = |sql: &str, bytes| {
            with_limits(&sql.replace("$7", "current_setting('einmal.lock_timeout')"), &insert_types(bytes))
        };
        Self {
            set_limits,
            insert_one: insert(&first.insert_one.replace("$3", "nullif($3, '')"), "bytea"),
            insert_many: insert(&first.insert_many, "bytea[]"),
            lock_claims: with_limits(&first.lock_claims, &["bytea[]"; 2]),
        }
    }
}

#[derive(Debug)]
pub(super) struct TextStatements {
    /// Selects a row if the transaction may write.
    pub(super) is_writable: String,
    /// These refuse a transaction that may not write, or that is in another database than `$5`.
    pub(super) first: FirstStatements,
    /// These also refuse a session with a statement that was prepared more than `$6` microseconds ago.
    pub(super) first_if_stale: FirstStatements,
    /// Both forms take a maximum age in seconds as their last parameter, and select no row in an older transaction.
    pub(super) finish_one: String,
    pub(super) finish_many: String,
    /// The names of two [functions](super::functions).
    finish_writes: String,
    pub(super) begin_write: String,
    pub(super) complete: Settle,
    pub(super) settle: Settle,
    pub(super) settle_and_remove: Settle,
    pub(super) delete_unused: String,
}

impl TextStatements {
    pub(super) fn new<P: TxPool>(names: &Names) -> Self {
        let is_writable = is_writable(P::__private_can_chain());
        let [first, first_if_stale] = FirstStatements::both(names, is_writable, "$5");

        let last = Statements::with_guard(names, IS_OPEN);
        let finish = |sql: &str, types: &[&str]| {
            bind(
                &format!("{sql} HAVING date_part('epoch', clock_timestamp() - now()) <= ${}", types.len()),
                0,
                types,
            )
        };
        Self {
            is_writable: format!("SELECT 1 WHERE {is_writable}"),
            first,
            first_if_stale,
            finish_one: finish(&last.finish_one, &["float8"]),
            finish_many: finish(
                &last.finish_many,
                &["int8", "bytea[]", "bytea[]", "int2[]", "int8", "float8"],
            ),
            finish_writes: names.render("@@finish_writes"),
            begin_write: names.render("@@begin_write"),
            complete: Settle::new(names, COMPLETE, &COMPLETE_TYPES),
            settle: Settle::many(names, "true"),
            settle_and_remove: Settle::many(names, REMOVE),
            delete_unused: bind(&last.delete_unused, 0, &["bytea[]"]),
        }
    }

    /// Returns the last statement for `completed` outcomes that don't change, followed by the commit. Nobody reads its
    /// rows before the commit runs, so it can refuse only by raising an error.
    ///
    /// A request with two statements can't have parameters. The chained transaction is the one that the client ends.
    pub(super) fn finish_and_commit(&self, completed: usize) -> String {
        format!("SELECT {}({completed}); COMMIT AND CHAIN", self.finish_writes)
    }
}

/// Returns an SQL condition that is true if a transaction may write.
///
/// A chained transaction stays writable when a switchover makes the default read-only, so the default must be checked
/// too. Other pools may override the default on purpose.
pub(super) const fn is_writable(can_chain: bool) -> &'static str {
    if can_chain {
        "current_setting('transaction_read_only') = 'off' AND current_setting('default_transaction_read_only') = 'off'"
    } else {
        "current_setting('transaction_read_only') = 'off'"
    }
}

fn set_limits(is_usable: &str) -> String {
    format!(
        "SELECT set_config('idle_in_transaction_session_timeout', least(own.idle, $1::text::int8)::text, true),
            set_config('statement_timeout', least(own.statement, $2::text::int8)::text, true),
            CASE current_setting('lock_timeout') WHEN '0' THEN
                set_config('lock_timeout', least(own.statement - own.statement / 10, $3::text::int8)::text, true) END,
            CASE WHEN {NEEDS_CLIENT_CHECK} THEN
                set_config('client_connection_check_interval', '{CLIENT_CHECK_INTERVAL}', true) END,
            set_config('einmal.paused_idle_timeout', $4, true), set_config('einmal.tx', 'open', true),
            set_config('einmal.default_read_only', current_setting('default_transaction_read_only'), true)
        FROM (SELECT {}, {} OFFSET 0) own (idle, statement)
        WHERE {is_usable}",
        timeout_millis("idle_in_transaction_session_timeout"),
        timeout_millis("statement_timeout"),
    )
}

pub(super) fn literal(text: &str) -> String {
    format!("E'{}'", text.replace('\\', r"\\").replace('\'', "''"))
}

pub(super) fn bytea_array(items: &[impl AsRef<[u8]>]) -> String {
    bytea_array_literal(items.iter().map(Some))
}

/// Casts the parameters of `sql` from text to `types`, and adds `offset` to their numbers.
fn bind(sql: &str, offset: usize, types: &[&str]) -> String {
    let casts = (offset + 1..).zip(types).map(|(number, name)| format!("${number}::text::{name}"));
    fill(sql, &Vec::from_iter(casts))
}

/// Replaces the parameters of `sql` with `values`. It makes one pass, so no part of a value is taken for a parameter.
fn fill(sql: &str, values: &[String]) -> String {
    let mut parts = sql.split('$');
    let mut filled = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let rest = part.trim_start_matches(|character: char| character.is_ascii_digit());
        let number = part.strip_suffix(rest).and_then(|digits| digits.parse::<usize>().ok());
        match number.and_then(|number| values.get(number.checked_sub(1)?)) {
            Some(value) => filled.extend([value, rest]),
            None => filled.extend(["$", part]),
        }
    }
    filled
}
