//! The statements of a handler's transaction that holds the locks of its records from the start.
//!
//! Existing rows are reached through upserts. An upsert always uses the index, whatever the table's size was when it was
//! planned, and it takes no predicate lock, which would make unrelated `SERIALIZABLE` transactions conflict.
//!
//! Errors are raised with invalid casts, because plain SQL has no other way to do so. `concat` keeps the planner from
//! evaluating such a cast, and is quicker to parse than an operator.

use tokio_postgres::error::SqlState;

use crate::config::Names;
use crate::durability::COMMIT_LEVEL;

/// Raised by a statement that runs outside the transaction that Einmal began, where it would otherwise autocommit.
pub(crate) const NOT_OPEN: SqlState = SqlState::INVALID_TEXT_REPRESENTATION;
const RAISE_NOT_OPEN: &str = "concat('einmal: the transaction has ended')::boolean";

/// Raised before the commit if the server has been made read-only, as the old primary is in a switchover.
pub(crate) const NOT_PRIMARY: SqlState = SqlState::INVALID_DATETIME_FORMAT;

/// Recognises a transaction that was begun as `DEFERRABLE`. That mode has no effect on a transaction that writes, so it
/// serves as a mark that costs no statement.
pub(crate) const IS_MARKED: &str =
    "current_setting('transaction_deferrable') <> current_setting('default_transaction_deferrable')";

/// Returns whether an insert that failed with this SQLSTATE leaves its keys to ordinary claims: a key has a record or is
/// locked, or the fencing token is not above the barrier.
pub(crate) fn needs_claim(state: &str) -> bool {
    matches!(state, "23505" | "EINML") || crate::error::is_contended(state)
}

/// Inserts one outcome. The parameters are the key, token, fingerprint, fencing token, time of the lookup, retention,
/// and the handler's `lock_timeout`.
const INSERT_ONE: &str = "INSERT INTO @@records (
    generation, fence, first_at, expires_at, look_at, until, ended_fence,
    failures, interruptions, crashes, attempts, state, flags,
    ended_by, key, token, ended_token, print
) VALUES (
    $4, $4, $5, @@now() + $6, $5 + $6, @@now(), $4,
    0, 0, 0, 1, @STATE_COMPLETED, CASE WHEN @BEFORE IS NOT NULL THEN 0 END,
    @ENDED_BY_COMPLETION, $1, NULL, $2, $3
) RETURNING @AFTER";

/// Like [`INSERT_ONE`], but the first three parameters are arrays, which must be sorted by key.
const INSERT_MANY: &str = "WITH new AS (
    INSERT INTO @@records (
        generation, fence, first_at, expires_at, look_at, until, ended_fence,
        failures, interruptions, crashes, attempts, state, flags,
        ended_by, key, token, ended_token, print
    ) SELECT
        $4, $4, $5, c.at + $6, $5 + $6, c.at, $4,
        0, 0, 0, 1, @STATE_COMPLETED, 0,
        @ENDED_BY_COMPLETION, i.key, NULL, i.token, i.print
    FROM (SELECT (SELECT @@now() WHERE @BEFORE IS NOT NULL)) c (at), unnest($1, $2, $3) i (key, token, print)
    RETURNING 1
)
SELECT count(*), @AFTER FROM new";

const BEFORE_INSERT: &str = "set_config('lock_timeout', '10', @ASSERT_OPEN)";
/// The barrier is read last, so that it includes a record of the same key that was deleted concurrently.
const AFTER_INSERT: &str =
    "set_config('lock_timeout', $7, $4 > pg_sequence_last_value('@@barrier') OR @@below_barrier() > 0)";

/// The last statement before the commit of one outcome without a result.
///
/// Keys are counted in a sequence, which takes no lock. That comes last, because a sequence is not rolled back.
const FINISH_ONE: &str = "SELECT @PREPARE_COMMIT, nextval('@@made')";

/// [`FINISH_ONE`] for `$1` outcomes. Preparing the upsert of [`FINISH_MANY`] would cost more than counting them.
const FINISH_UNCHANGED: &str =
    "SELECT count(nextval('@@made')) FROM generate_series(1, (SELECT $1 WHERE @PREPARE_COMMIT IS NOT NULL))";

/// The general form of [`FINISH_ONE`]. `$1` is the number of completed keys. The keys `$2` get the results `$3` and the
/// additional flags `$4`, and their retention `$5` starts again. The transaction has inserted their rows, so the
/// zeros are never stored.
const FINISH_MANY: &str = "WITH stored AS (
    INSERT INTO @@records AS t (
        generation, fence, first_at, expires_at, look_at, until, ended_fence,
        failures, interruptions, crashes, attempts, state, flags,
        ended_by, key, token, ended_token, print, data
    ) SELECT
        0, 0, 0, @@now() + $5, 0, @@now(), NULL,
        0, 0, 0, 1, @STATE_COMPLETED, i.flags,
        NULL, i.key, NULL, NULL, NULL, i.data
    FROM unnest($2, $3, $4) i (key, data, flags) WHERE @OPEN
    ON CONFLICT (key) DO UPDATE SET
        data = excluded.data, flags = t.flags | excluded.flags, expires_at = excluded.expires_at, until = excluded.until
    RETURNING 1
)
SELECT count(*), @PREPARE_COMMIT, (SELECT count(nextval('@@made')) FROM generate_series(1, (SELECT $1))) FROM stored";

const PREPARE_COMMIT: &str = "set_config('synchronous_commit', @LEVEL,
    CASE current_setting('default_transaction_read_only') WHEN 'off' THEN @ASSERT_OPEN
    ELSE concat('einmal: the server is read-only')::date IS NULL END)";

/// Locks the records of ordinary claims, given their sorted keys and their tokens. It writes a row only for a claim that
/// is no longer held, and the transaction must then be rolled back.
const LOCK_CLAIMS: &str = "INSERT INTO @@records AS t (
    generation, fence, first_at, expires_at, look_at, until, ended_fence,
    failures, interruptions, crashes, attempts, state, flags,
    ended_by, key, token
) SELECT
    0, 0, 0, 0, 0, 0, NULL,
    0, 0, 0, 0, @STATE_RUNNING, 0,
    NULL, i.key, i.token
FROM unnest($1, $2) i (key, token) WHERE @ASSERT_OPEN
ON CONFLICT (key) DO UPDATE SET flags = t.flags WHERE t.token IS DISTINCT FROM excluded.token";

#[derive(Debug)]
pub(crate) struct Statements {
    pub(crate) insert_one: String,
    pub(crate) insert_many: String,
    /// The part of each last statement that checks the transaction, and sets the level of its commit.
    pub(crate) prepare_commit: String,
    pub(crate) finish_one: String,
    pub(crate) finish_unchanged: String,
    pub(crate) finish_many: String,
    pub(crate) lock_claims: String,
    /// Returns a row if the key `$1` was completed with the token `$2`.
    pub(crate) find_completion: String,
    /// Deletes the records of the keys `$1`.
    pub(crate) delete_unused: String,
    /// Subtracts `$1` from the number of keys.
    pub(crate) uncount: String,
}

impl Statements {
    /// Returns the statements for the store's own pool.
    pub(crate) fn new(names: &Names) -> Self {
        Self::with_guard(names, IS_MARKED)
    }

    /// `is_open` is an SQL condition that is true only inside a transaction that Einmal began.
    pub(crate) fn with_guard(names: &Names, is_open: &str) -> Self {
        let parts = [
            ("@BEFORE", BEFORE_INSERT),
            ("@AFTER", AFTER_INSERT),
            ("@PREPARE_COMMIT", PREPARE_COMMIT),
            ("@LEVEL", COMMIT_LEVEL),
            ("@ASSERT_OPEN", "CASE WHEN @OPEN THEN true ELSE @RAISE END"),
            ("@RAISE", RAISE_NOT_OPEN),
            ("@OPEN", is_open),
        ];
        let render = |sql: &str| {
            names.render(&parts.iter().fold(sql.to_owned(), |sql, (name, part)| sql.replace(name, part)))
        };
        Self {
            insert_one: render(INSERT_ONE),
            insert_many: render(INSERT_MANY),
            prepare_commit: render(PREPARE_COMMIT),
            finish_one: render(FINISH_ONE),
            finish_unchanged: render(FINISH_UNCHANGED),
            finish_many: render(FINISH_MANY),
            lock_claims: render(LOCK_CLAIMS),
            find_completion: render(
                "SELECT 1 FROM @@records WHERE key = $1 AND ended_token = $2 AND state = @STATE_COMPLETED",
            ),
            delete_unused: render("DELETE FROM @@records WHERE key = ANY ($1) AND @OPEN"),
            uncount: render(
                "INSERT INTO @@counts AS c VALUES ('', @@shard(), -$1)
                ON CONFLICT (scope, shard) DO UPDATE SET keys = c.keys + excluded.keys",
            ),
        }
    }
}
