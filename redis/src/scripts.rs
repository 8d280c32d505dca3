//! The scripts, one for each verb. They are put together from the files in `lua`.

use std::fmt;
use std::sync::OnceLock;

use crate::record::{CLAIM_TERMS, SETTLE_TERMS};

pub(crate) struct Script {
    pub(crate) source: &'static str,
    /// Its keys are records, each with one argument and one value in the answer: several calls can go as one.
    pub(crate) merges: bool,
    /// So many bytes of an argument are its terms, which are sent once for neighbours that share them.
    pub(crate) terms: Option<usize>,
    /// It can't tell from the data whether it has run before, and keeps a receipt for that.
    pub(crate) has_receipt: bool,
    hash: OnceLock<String>,
}

impl Script {
    const fn new(source: &'static str) -> Self {
        Self { source, merges: false, terms: None, has_receipt: false, hash: OnceLock::new() }
    }

    const fn merging(mut self) -> Self {
        self.merges = true;
        self
    }

    const fn with_terms(mut self, len: usize) -> Self {
        self.terms = Some(len);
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

/// With a first line `#!lua` the server looks at its memory before a script, and not in its middle. A full one refuses those
/// that are `new_work`, and lets all others end. None says `no-writes`: a replica must refuse reads too.
macro_rules! script {
    (new_work $($rest:tt)+) => { Script::new(concat!("#!lua\nlocal IS_FULL = false\n", script!(@ "time"), script!(@ $($rest)+))) };
    (once $($shared:literal)+, $verb:literal) => {
        Script::new(concat!(script!(@), script!(@ $($shared)+), "local function verb()\n", script!(@ $verb), "end\n", script!(@ "once")))
            .with_receipt()
    };
    (@) => { concat!("#!lua flags=allow-oom\nlocal IS_FULL = true\n", script!(@ "time")) };
    (@ $usual:literal or $verb:literal) => {
        concat!(
            script!(@ "forms"), "local function rules()\n", script!(@ "record" $verb),
            "return function(...) return one_record(", $verb, ", ...) end\nend\n", script!(@ "stretches" $usual)
        )
    };
    (@ $($file:literal)+) => { concat!($(include_str!(concat!("lua/", $file, ".lua"))),+) };
    ($($rest:tt)+) => { Script::new(concat!(script!(@), script!(@ $($rest)+))) };
}

pub(crate) static CLAIM: Script = script!(new_work "claim_new" or "claim").merging().with_terms(CLAIM_TERMS);
pub(crate) static CLAIM_WHEN_FULL: Script = script!("claim_new" or "claim").merging().with_terms(CLAIM_TERMS);
pub(crate) static SETTLE: Script = script!("complete_first" or "settle").merging().with_terms(SETTLE_TERMS);
pub(crate) static GET: Script = script!("forms" "record" "get").merging();
/// Tells the time for a plain `MGET` of its keys, and is refused by a replica, as that is not.
pub(crate) static READ: Script = script!("read").merging();
pub(crate) static VOUCH: Script = script!("forms" "record" "vouch").merging();
pub(crate) static FORGET: Script = script!(once "forms" "record", "forget");
pub(crate) static FORCE: Script = script!(once "forms" "record", "force");

pub(crate) static SETTLE_WITH: Script = script!("forms" "record" "settle" "queue/lists" "queue/settle_with");
pub(crate) static ACCEPT: Script = script!(new_work "forms" "record" "queue/lists" "queue/accept");
pub(crate) static ACCEPT_WHEN_FULL: Script = script!("forms" "record" "queue/lists" "queue/accept");
pub(crate) static PUSH: Script = script!(once "queue/lists", "queue/push");
pub(crate) static BURY: Script = script!(once "queue/lists", "queue/bury");
pub(crate) static HOLD: Script = script!("queue/lists" "queue/hold");
pub(crate) static RELEASE: Script = script!("queue/lists" "queue/release");
pub(crate) static TAKE: Script = script!("queue/lists" "queue/take");
pub(crate) static FINISH: Script = script!("queue/lists" "queue/finish");
pub(crate) static NOTE: Script = script!("queue/lists" "queue/note");
pub(crate) static LOOK: Script = script!("queue/lists" "queue/look");
pub(crate) static LIST: Script = script!("queue/lists" "queue/list");
pub(crate) static UNBURY: Script = script!(once "queue/lists", "queue/unbury");

pub(crate) static MARK: Script = script!("mark");

pub(crate) static ALL: [&Script; 22] = [
    &CLAIM,
    &CLAIM_WHEN_FULL,
    &SETTLE,
    &GET,
    &READ,
    &VOUCH,
    &FORGET,
    &FORCE,
    &SETTLE_WITH,
    &ACCEPT,
    &ACCEPT_WHEN_FULL,
    &PUSH,
    &BURY,
    &HOLD,
    &RELEASE,
    &TAKE,
    &FINISH,
    &NOTE,
    &LOOK,
    &LIST,
    &UNBURY,
    &MARK,
];

pub(crate) const RIGHTS: &str = include_str!("lua/rights.lua");

/// What the scripts run, with as many arguments as each needs.
pub(crate) const OF_RECORDS: [&str; 6] =
    ["time", "get key", "mget key", "set key 0", "append key 0", "del key"];
pub(crate) const OF_QUEUES: [&str; 14] = [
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
    fn the_rights_that_are_checked_are_those_that_the_scripts_need() {
        let first_word = |text: &'static str| text.split(['\'', ' ']).next().unwrap().to_lowercase();
        let called = ALL.iter().flat_map(|script| script.source.split("call('").skip(1)).map(first_word);
        let checked = OF_RECORDS.into_iter().chain(OF_QUEUES).map(first_word);
        assert_eq!(called.collect::<std::collections::BTreeSet<_>>(), checked.collect());
    }
}
