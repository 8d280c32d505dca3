//! The Lua scripts, one per store operation, and the commands that they need permission for. Each script is
//! concatenated from files in `lua` at compile time.

use std::fmt;
use std::sync::OnceLock;

use crate::record::{CLAIM_PREFIX_LEN, SETTLE_PREFIX_LEN};

pub(crate) struct Script {
    pub(crate) source: &'static str,
    /// Whether several calls can be merged into one run. The script's keys must be records, each with one argument
    /// and one reply value.
    pub(crate) merges: bool,
    /// The length of the argument prefix that is sent only once for adjacent arguments that share it.
    pub(crate) prefix_len: Option<usize>,
    /// Whether the script stores its reply in a receipt key, so that a retry returns that reply. This is for scripts
    /// whose data does not show whether they have already run.
    pub(crate) has_receipt: bool,
    hash: OnceLock<String>,
}

impl Script {
    const fn new(source: &'static str) -> Self {
        Self { source, merges: false, prefix_len: None, has_receipt: false, hash: OnceLock::new() }
    }

    const fn merging(mut self) -> Self {
        self.merges = true;
        self
    }

    const fn with_prefix_len(mut self, len: usize) -> Self {
        self.prefix_len = Some(len);
        self
    }

    const fn with_receipt(mut self) -> Self {
        self.has_receipt = true;
        self
    }

    pub(crate) fn hash(&self) -> &str {
        self.hash.get_or_init(|| redis::Script::new(self.source).get_hash().to_owned())
    }
}

impl fmt::Debug for Script {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Script({})", self.hash())
    }
}

/// Concatenates a script from the named Lua files.
///
/// - `new_work` marks a script that adds keys for new messages.
/// - `once` makes a script idempotent through a receipt: see `once.lua`.
/// - `"fast" or "main"` runs the first file, and falls back to the function in the second: see `segments.lua`.
/// - The rules that start with `@` are internal.
///
/// The `#!lua` shebang makes the server check its memory before a script starts instead of in the middle. A full
/// server refuses the scripts marked `new_work`, and runs all others to completion. The client then falls back to the
/// `_WHEN_FULL` variant, which adds no keys. None of these scripts is flagged `no-writes`, because a replica must
/// refuse reads too.
macro_rules! script {
    (new_work $($rest:tt)+) => { Script::new(concat!("#!lua\nlocal IS_FULL = false\n", script!(@ "prelude"), script!(@ $($rest)+))) };
    (once $($shared:literal)+, $main:literal) => {
        Script::new(concat!(script!(@), script!(@ $($shared)+), "local function run_once()\n", script!(@ $main), "end\n", script!(@ "once")))
            .with_receipt()
    };
    (@) => { concat!("#!lua flags=allow-oom\nlocal IS_FULL = true\n", script!(@ "prelude")) };
    (@ $fast_path:literal or $main:literal) => {
        concat!(
            script!(@ "formats"), "local function rules()\n", script!(@ "record" $main),
            "return function(...) return one_record(", $main, ", ...) end\nend\n", script!(@ "segments" $fast_path)
        )
    };
    (@ $($file:literal)+) => { concat!($(include_str!(concat!("lua/", $file, ".lua"))),+) };
    ($($rest:tt)+) => { Script::new(concat!(script!(@), script!(@ $($rest)+))) };
}

pub(crate) static CLAIM: Script =
    script!(new_work "claim_new" or "claim").merging().with_prefix_len(CLAIM_PREFIX_LEN);
pub(crate) static CLAIM_WHEN_FULL: Script =
    script!("claim_new" or "claim").merging().with_prefix_len(CLAIM_PREFIX_LEN);
pub(crate) static SETTLE: Script =
    script!("complete_first" or "settle").merging().with_prefix_len(SETTLE_PREFIX_LEN);
pub(crate) static GET: Script = script!("formats" "record" "get").merging();
/// Returns the time for a plain `MGET` of its keys. Unlike the `MGET`, it is refused by a replica.
pub(crate) static READ: Script = script!("read").merging();
pub(crate) static ENSURE_DURABLE: Script = script!("formats" "record" "ensure_durable").merging();
pub(crate) static FORGET: Script = script!(once "formats" "record" "remove", "forget");
pub(crate) static EXPIRE: Script = script!("formats" "record" "remove" "expire").merging();
pub(crate) static ERASE: Script = script!("formats" "record" "erase").merging();
pub(crate) static FORCE: Script = script!(once "formats" "record", "force");

pub(crate) static SETTLE_WITH: Script =
    script!("formats" "record" "settle" "queue/common" "queue/settle_with");
pub(crate) static ACCEPT: Script =
    script!(new_work "formats" "record" "queue/common" "queue/accept_rules" "queue/accept");
pub(crate) static ACCEPT_WHEN_FULL: Script =
    script!("formats" "record" "queue/common" "queue/accept_rules" "queue/accept");
pub(crate) static PUSH: Script = script!(once "queue/common", "queue/push");
pub(crate) static DEAD_LETTER: Script = script!(once "queue/common", "queue/dead_letter");
pub(crate) static HOLD: Script = script!("queue/common" "queue/hold");
pub(crate) static RELEASE: Script = script!("queue/common" "queue/release");
pub(crate) static TAKE: Script = script!("queue/common" "queue/consume" "queue/take");
pub(crate) static FINISH: Script = script!("queue/common" "queue/consume" "queue/finish");
pub(crate) static JOIN_POOL: Script = script!("queue/common" "queue/join_pool");
pub(crate) static TAKE_IN_ORDER: Script =
    script!("queue/common" "queue/consume" "queue/merge" "queue/pool" "queue/blocked" "queue/take_in_order");
pub(crate) static HAND_OVER: Script = script!(new_work "formats" "record" "queue/common" "queue/accept_rules" "queue/blocked" "queue/hand_over");
pub(crate) static HAND_OVER_WHEN_FULL: Script =
    script!("formats" "record" "queue/common" "queue/accept_rules" "queue/blocked" "queue/hand_over");
pub(crate) static BLOCKED_KEYS: Script = script!("queue/common" "queue/blocked_keys");
pub(crate) static COUNT_BLOCKED_KEYS: Script = script!("queue/common" "queue/count_blocked_keys");
pub(crate) static NEXT_DUE: Script = script!("queue/common" "queue/next_due");
pub(crate) static NEXT_WITH_ID: Script = script!("queue/common" "queue/next_with_id");
pub(crate) static FIRST_ENTRIES: Script = script!("queue/common" "queue/blocked" "queue/first_entries");
pub(crate) static WAKE: Script = script!(once "queue/common" "queue/merge" "queue/blocked", "queue/wake");
pub(crate) static FINISH_POOLED: Script = script!("queue/common" "queue/consume" "queue/finish_pooled");
pub(crate) static AMEND: Script =
    script!(once "formats" "record" "queue/common" "queue/blocked", "queue/amend");
pub(crate) static END_DELAY: Script = script!(once "queue/common", "queue/end_delay");
pub(crate) static NOTE: Script = script!("queue/common" "queue/note");
pub(crate) static STATS: Script = script!("queue/common" "queue/stats");
pub(crate) static LIST: Script = script!("queue/common" "queue/list");
pub(crate) static DEAD_LETTER_NUMBERS: Script = script!("queue/common" "queue/dead_letter_numbers");
pub(crate) static READ_DEAD_LETTERS: Script = script!("queue/common" "queue/read_dead_letters");
pub(crate) static REMOVE_DEAD_LETTERS: Script = script!(once "queue/common", "queue/remove_dead_letters");

pub(crate) static READ_STEPS: Script = script!("steps/read");
pub(crate) static WRITE_STEP: Script = script!("formats" "record" "steps/common" "steps/write");
pub(crate) static REMOVE_STEPS: Script = script!("steps/common" "steps/remove");

pub(crate) static MARKER: Script = script!("marker");

pub(crate) static ALL: [&Script; 42] = [
    &CLAIM,
    &CLAIM_WHEN_FULL,
    &SETTLE,
    &GET,
    &READ,
    &ENSURE_DURABLE,
    &FORGET,
    &EXPIRE,
    &ERASE,
    &FORCE,
    &SETTLE_WITH,
    &ACCEPT,
    &ACCEPT_WHEN_FULL,
    &PUSH,
    &DEAD_LETTER,
    &HOLD,
    &RELEASE,
    &TAKE,
    &FINISH,
    &JOIN_POOL,
    &TAKE_IN_ORDER,
    &HAND_OVER,
    &HAND_OVER_WHEN_FULL,
    &BLOCKED_KEYS,
    &COUNT_BLOCKED_KEYS,
    &NEXT_DUE,
    &NEXT_WITH_ID,
    &WAKE,
    &FINISH_POOLED,
    &AMEND,
    &END_DELAY,
    &NOTE,
    &FIRST_ENTRIES,
    &STATS,
    &LIST,
    &DEAD_LETTER_NUMBERS,
    &READ_DEAD_LETTERS,
    &REMOVE_DEAD_LETTERS,
    &READ_STEPS,
    &WRITE_STEP,
    &REMOVE_STEPS,
    &MARKER,
];

pub(crate) const PERMISSIONS: &str = include_str!("lua/permissions.lua");

/// The commands that the scripts run, with placeholder arguments for the permission check.
pub(crate) const RECORD_COMMANDS: [&str; 6] =
    ["time", "get key", "mget key", "set key 0", "append key 0", "del key"];
pub(crate) const QUEUE_COMMANDS: [&str; 14] = [
    "hget key 0",
    "hset key 0 0",
    "hdel key 0",
    "hincrby key 0 0",
    "hgetall key",
    "hvals key",
    "sadd key 0",
    "smembers key",
    "zadd key 0 0",
    "zrem key 0",
    "zrange key 0 0",
    "zscore key 0",
    "zcard key",
    "zremrangebyscore key 0 0",
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checked_permissions_match_the_commands_that_scripts_call() {
        let first_word = |text: &'static str| text.split(['\'', ' ']).next().unwrap().to_lowercase();
        let called = ALL.iter().flat_map(|script| script.source.split("call('").skip(1)).map(first_word);
        let checked = RECORD_COMMANDS.into_iter().chain(QUEUE_COMMANDS).map(first_word);
        assert_eq!(called.collect::<std::collections::BTreeSet<_>>(), checked.collect());
    }
}
