//! The table of commands: each verb, on the first and on a held message of an ordering key, for each kind of message.
//!
//! Each cell has its own ordering key with three messages. The first fails, and holds the other two.

use std::sync::Arc;
use std::time::Duration;

use einmal::jobs::{Job, Jobs};
use einmal::operator::{EntryState, Filter, QueueEntry};
use einmal::outbox::{Message, Producer};
use einmal::worker::DurableRetries;
use einmal::{Context, Scope};
use serde_json::Value;

use super::{HOUR, Kind, PRIVATE, Site, jobs, payload, until};
use crate::harness::StoreKind;
use crate::terminal::{assert_contains, erased_exit, printed};

const KINDS: [Kind; 7] =
    [Kind::Broker, Kind::Job, Kind::JobFromOutbox, Kind::Webhook, Kind::Mqtt, Kind::Outbox, Kind::Endpoint];
const VERBS: [Verb; 8] = [
    Verb::Get,
    Verb::GetPayload,
    Verb::RunNow,
    Verb::DeadLetter,
    Verb::Cancel,
    Verb::Erase,
    Verb::Fail,
    Verb::Release,
];

/// The index of the message that has failed.
const FIRST: usize = 0;
/// The index of the message that follows it.
const HELD: usize = 1;

/// The commands for one message. Those for a whole queue are run on all cells together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verb {
    Get,
    GetPayload,
    RunNow,
    DeadLetter,
    Cancel,
    Erase,
    Fail,
    Release,
}

/// What a command does to its message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Effect {
    Nothing,
    Runs,
    DeadLetter,
    Destroyed,
}

/// Returns the exit code, the effect and parts of the text.
fn expected(kind: Kind, verb: Verb, target: usize) -> (i32, Effect, &'static [&'static str]) {
    use Kind::{Broker, Endpoint, Job, JobFromOutbox, Mqtt, Outbox, Webhook};
    match (verb, kind, target) {
        (Verb::Get | Verb::GetPayload, _, FIRST) => (0, Effect::Nothing, &["last error", "next attempt"]),
        (Verb::Get | Verb::GetPayload, _, _) => (0, Effect::Nothing, &["held by"]),

        (Verb::RunNow, Outbox | Endpoint, FIRST) => {
            (0, Effect::Runs, &["is due now", "Retry-After", "restart"])
        }
        (Verb::RunNow, _, FIRST) => (0, Effect::Runs, &["is due now"]),
        (Verb::RunNow, _, _) => (1, Effect::Nothing, &["Nothing was changed", "is held"]),

        (Verb::DeadLetter | Verb::Cancel, Outbox | Endpoint, _) => {
            (0, Effect::DeadLetter, &["becomes a dead letter", "may still arrive"])
        }
        (Verb::DeadLetter, _, FIRST) => (0, Effect::DeadLetter, &["is being dead-lettered"]),
        (Verb::DeadLetter, _, _) => {
            (0, Effect::DeadLetter, &["when the earlier messages of its key have ended"])
        }

        (Verb::Cancel, Broker, _) => (1, Effect::Nothing, &["only copy", "dead-letter it instead"]),
        (Verb::Cancel, Job | JobFromOutbox, _) => (0, Effect::Destroyed, &["can't be undone", "Cancelled"]),
        (Verb::Cancel, Webhook | Mqtt, _) => {
            (0, Effect::Destroyed, &["only copy", "destroys", "einmal queue dead-letter", "Cancelled"])
        }

        // The code on an embedded store is that of `erased_exit`.
        (Verb::Erase, _, _) => (0, Effect::Destroyed, &["Erased:", "1 waiting job or message is cancelled"]),

        // A held message has no backoff to end, and must not overtake.
        (Verb::Release, _, HELD) => (1, Effect::Nothing, &["Nothing was changed: it is held by"]),
        (Verb::Fail | Verb::Release, Outbox | Endpoint, _) => {
            (1, Effect::Nothing, &["outbox message", "queue run-now", "queue dead-letter"])
        }
        (Verb::Fail, _, _) => (0, Effect::DeadLetter, &["Done: fail"]),
        (Verb::Release, _, _) => (0, Effect::Runs, &["Done: release"]),
    }
}

struct Cell<'a> {
    site: &'a Site,
    kind: Kind,
    verb: Verb,
    target: usize,
    key: String,
    ids: [String; 3],
    /// The first message before the command.
    first: QueueEntry,
}

impl<'a> Cell<'a> {
    fn new(site: &'a Site, kind: Kind, verb: Verb, target: usize) -> Self {
        let key = format!("{kind:?}-{verb:?}-{}", if target == FIRST { "first" } else { "held" });
        let ids = [0, 1, 2].map(|index| site.send(kind, &format!("{key}-{index}"), &key));
        site.until_failed(kind, &ids[FIRST], 1);
        until(&format!("the followers of {key}"), || site.entry(kind, &ids[2]).is_some());
        let first = site.entry(kind, &ids[FIRST]).unwrap();
        Self { site, kind, verb, target, key, ids, first }
    }

    fn name(&self, index: usize) -> String {
        format!("{}-{index}", self.key)
    }

    fn id(&self) -> &str {
        &self.ids[self.target]
    }

    fn effect(&self) -> Effect {
        expected(self.kind, self.verb, self.target).1
    }

    /// Returns whether the first message still holds the key after the command.
    fn stays_blocked(&self) -> bool {
        self.target == HELD || self.effect() == Effect::Nothing
    }

    fn run_command(&self) {
        let (code, effect, texts) = expected(self.kind, self.verb, self.target);
        let queue = self.kind.queue();
        let scope = self.kind.scope();
        let id = self.id();
        if effect == Effect::Runs {
            self.site.receiver.fix(&self.name(FIRST));
        }
        let line = match self.verb {
            Verb::Get => format!("get {id}"),
            Verb::GetPayload => format!("get {id} --payload --why {}", self.key),
            Verb::RunNow => format!("queue run-now {queue} {id} --yes"),
            Verb::DeadLetter => format!("queue dead-letter {queue} {id} --yes"),
            Verb::Cancel => format!("queue cancel {queue} {id} --yes"),
            Verb::Erase => format!("erase {PRIVATE}-{} --cancel-pending --yes", self.name(self.target)),
            Verb::Fail => format!("fail {scope} {id} --yes"),
            Verb::Release => format!("release {scope} {id} --yes"),
        };
        eprintln!("{}: einmal {line}", self.key);
        let printed = match self.verb {
            Verb::GetPayload => printed(&self.site.run(code, &line)),
            Verb::Erase => self.site.expect_exit(erased_exit(self.site.deployment.kind), &line),
            _ => self.site.expect_exit(code, &line),
        };
        assert_contains(&printed, texts);
        match self.verb {
            Verb::Get => self.check_description(&printed),
            Verb::GetPayload => self.check_payload(&line, &printed),
            _ => {}
        }
    }

    fn check_description(&self, printed: &str) {
        let held_by = format!("held by {}", self.ids[FIRST]);
        let cause = if self.target == FIRST { self.kind.error() } else { &held_by };
        assert_contains(printed, &[self.id(), &format!("the queue {}", self.kind.queue()), cause]);
        let found = self.site.json(&format!("get {} {}", self.kind.scope(), self.id()));
        assert_eq!(found[0]["stored"]["queue"], self.kind.queue(), "{found}");
        assert!(!format!("{:?}", self.first).contains(PRIVATE));
    }

    fn check_payload(&self, line: &str, printed: &str) {
        let payload = payload(&self.name(self.target), &self.key);
        assert_contains(printed, &[&payload]);
        assert_eq!(printed.matches(PRIVATE).count(), 1, "{printed}");
        let output = self.site.run(0, &format!("{line} --json"));
        assert_eq!(serde_json::from_slice::<Value>(&output.stdout).unwrap()[0]["payload"]["text"], payload);

        let mut audit = self.site.runtime.block_on(self.site.operator.audit(1_000)).unwrap();
        audit.retain(|entry| entry.actor.why == self.key);
        assert_eq!(audit.len(), 2, "{}: {audit:?}", self.key);
        for entry in audit {
            assert_eq!(entry.action, "view");
            assert_contains(&entry.what, &["payload", self.id()]);
        }
    }

    /// Waits until the messages have run that the command has left, and asserts their order.
    fn check_all_have_left(&self) {
        let is_skipped = matches!(self.effect(), Effect::DeadLetter | Effect::Destroyed);
        let remaining = (0..3).filter(|index| !(is_skipped && *index == self.target));
        let names: Vec<_> = remaining.map(|index| self.name(index)).collect();
        let effects = || self.site.receiver.effects(&self.key);
        until(&format!("the last message of {}", self.key), || effects().contains(&self.name(2)));
        assert_eq!(effects(), names);
        if is_skipped {
            let attempts = self.site.receiver.attempts(&self.name(self.target));
            assert_eq!(attempts, usize::from(self.target == FIRST), "{} ran after the command", self.key);
        }
    }

    fn check_first_is_untouched(&self) {
        let first = self.site.entry(self.kind, &self.ids[FIRST]).unwrap();
        assert_eq!(first.failed_attempts, 1, "{}", self.key);
        assert_eq!(self.site.receiver.attempts(&self.name(FIRST)), 1, "{}", self.key);
        // A store returns the remaining delay, so two readings of a due time differ slightly.
        let [before, after] = [&self.first, &first].map(|entry| entry.due_at.unwrap());
        assert!(before.since(after).max(after.since(before)) < HOUR / 120, "{}: {first:?}", self.key);
        assert_eq!(self.site.receiver.effects(&self.key), [""; 0]);
    }
}

/// Checks `queue list` and `queue retries`, while every cell is blocked.
fn check_listings(site: &Site, kind: Kind, cells: &[Cell<'_>]) {
    let queue = kind.queue();
    let table = site.expect_exit(0, &format!("queue list {queue}"));
    let entries = site.json(&format!("queue list {queue}"));
    let entries = entries.as_array().unwrap();
    assert_eq!(entries.len(), 3 * cells.len());
    let row = |id: &str| table.lines().find(|line| line.starts_with(id)).unwrap();
    let entry = |id: &str| entries.iter().find(|entry| entry["id"] == id).unwrap();
    let soon = site.operator.now().after(HOUR / 4).as_micros();
    for Cell { ids: [first, followers @ ..], .. } in cells {
        assert_contains(row(first), &["scheduled", kind.error()]);
        assert!(entry(first)["due_at"].as_u64().unwrap() > soon, "{}", entry(first));
        for follower in followers {
            assert_contains(row(follower), &[&format!("held by {first}")]);
            assert_eq!(entry(follower)["held_by"], **first);
        }
    }

    let retrying = format!("{queue}: {} retrying", cells.len());
    let held = format!("{} held", 2 * cells.len());
    assert_contains(
        &site.expect_exit(0, &format!("queue retries {queue}")),
        &[&retrying, &held, kind.error()],
    );
    assert_contains(&site.expect_exit(0, "queue retries"), &[&retrying]);
    let groups = site.json(&format!("queue retries {queue}"))[0]["groups"].clone();
    assert_eq!(groups[0]["count"], cells.len(), "{groups}");
    let group = site.json(&format!("queue list {queue} --group {}", groups[0]["id"].as_str().unwrap()));
    assert_eq!(group.as_array().unwrap().len(), cells.len());
}

fn check_kind(site: &Site, kind: Kind) {
    let new_cells = |verb| [FIRST, HELD].map(|target| Cell::new(site, kind, verb, target));
    let cells: Vec<_> = VERBS.into_iter().flat_map(new_cells).collect();
    check_listings(site, kind, &cells);

    cells.iter().for_each(Cell::run_command);
    let (blocked, unblocked): (Vec<_>, Vec<_>) = cells.iter().partition(|cell| cell.stays_blocked());
    for cell in &unblocked {
        cell.check_all_have_left();
    }
    // The queue's reader has seen the other commands by now, so it would also have seen a key that woke wrongly.
    for cell in &blocked {
        cell.check_first_is_untouched();
        site.receiver.fix(&cell.name(FIRST));
    }

    let queue = kind.queue();
    assert_eq!(
        site.json(&format!("queue run-now {queue} --all --yes"))["changed"],
        blocked.len(),
        "{kind:?}"
    );
    for cell in &blocked {
        cell.check_all_have_left();
    }
    until(&format!("{queue} to be empty"), || {
        site.json(&format!("queue list {queue}")) == Value::Array(vec![])
    });
    let dead = cells.iter().filter(|cell| cell.effect() == Effect::DeadLetter);
    let mut dead: Vec<_> = dead.map(Cell::id).collect();
    dead.sort_unstable();
    assert_eq!(site.dead_letters(kind), dead, "{kind:?}");
}

fn check_table(store: StoreKind) {
    let Some(site) = &Site::start(store, &KINDS) else { return };
    std::thread::scope(|scope| {
        for kind in KINDS {
            let thread = std::thread::Builder::new().name(format!("{kind:?}"));
            thread.spawn_scoped(scope, move || check_kind(site, kind)).unwrap();
        }
    });
    site.expect_exit(0, "audit --limit 1000");
    site.expect_exit(0, "dead-letters --list");
    assert!(!site.logs.text().contains(PRIVATE), "{}", site.logs.text());
}

#[test]
fn every_verb_works_on_every_kind_of_waiting_message_on_sled() {
    check_table(StoreKind::Sled);
}

#[test]
fn every_verb_works_on_every_kind_of_waiting_message_on_postgres() {
    check_table(StoreKind::Postgres);
}

#[test]
fn every_verb_works_on_every_kind_of_waiting_message_on_redis() {
    check_table(StoreKind::Redis);
}

fn start_worker(site: &Site, jobs: &Jobs) {
    let _entered = site.runtime.enter();
    let receiver = site.receiver.clone();
    let builder = jobs.worker().durable_retries(DurableRetries::default());
    let worker = builder.handle(move |context: Context| receiver.clone().handle(context)).unwrap();
    site.runtime.spawn(async move { worker.run(Default::default()).await });
}

#[test]
fn delayed_job_from_the_outbox_is_not_failed_and_can_be_cancelled() {
    let site = Site::on_sled(&[Kind::JobFromOutbox]);
    site.send_job("later", Job::new("later", payload("later", "")).after(HOUR));
    for verb in ["fail", "queue dead-letter"] {
        let printed = site.expect_exit(1, &format!("{verb} jobs:invoices later --yes"));
        assert_contains(&printed, &["Nothing was changed", "scheduled for later", "cancel it instead"]);
    }
    assert_contains(&site.expect_exit(0, "queue list invoices"), &["later", "scheduled"]);
    site.expect_exit(0, "queue cancel jobs:invoices later --yes");
    assert_contains(&site.expect_exit(0, "get jobs:invoices later"), &["cancelled", "remembered until"]);
    for line in ["get jobs:invoices later", "list failed"] {
        let printed = site.expect_exit(0, line);
        assert!(printed.contains("cancelled") && !printed.contains("rejected"), "{printed}");
    }
}

#[test]
fn cancel_leaves_a_job_from_the_outbox_whose_dead_letter_is_pending() {
    let kind = Kind::JobFromOutbox;
    // The job is due, but stays among the delayed entries until a worker reads its queue.
    let site = Site::on_sled(&[Kind::Job]);
    site.send_job("due", Job::new("due", payload("due", "")).after(Duration::from_millis(1)));
    until("the job to be due", || site.entry(kind, "due").unwrap().state == EntryState::Waiting);
    site.expect_exit(0, "fail jobs:invoices due --yes");
    assert_contains(
        &site.expect_exit(1, "queue cancel jobs:invoices due --yes"),
        &["dead letter is pending"],
    );

    start_worker(&site, &jobs(&site.store, kind));
    until("the dead letter", || site.dead_letters(kind) == ["due"]);
    assert_eq!(site.receiver.attempts("due"), 0);
}

/// Starts a worker for `jobs`, and sends it three plain messages of one key. Returns their IDs once the first has failed.
fn block_plain_messages(site: &Site, jobs: &Jobs) -> [String; 3] {
    start_worker(site, jobs);
    site.runtime.block_on(async {
        let producer = Producer::new(Arc::clone(&site.store), [jobs.name()]).unwrap();
        for name in ["a-0", "a-1", "a-2"] {
            let message = Message::to(jobs.name().to_owned()).in_order_of("a").payload(payload(name, "a"));
            let _ = producer.send(name, message).await.unwrap();
        }
    });
    let entries =
        || site.runtime.block_on(site.operator.entries(jobs.name(), None, None, 9)).unwrap().entries;
    until("the failure", || entries().iter().any(|entry| site.is_due_later(entry)));
    <[QueueEntry; 3]>::try_from(entries()).unwrap().map(|entry| entry.id)
}

#[test]
fn plain_message_whose_scope_is_unknown_is_not_dead_lettered_but_can_be_cancelled() {
    let kind = Kind::JobFromOutbox;
    let site = Site::on_sled(&[Kind::Job]);
    let jobs = jobs(&site.store, kind).in_scope(Scope::new("tenant").unwrap());
    let [first, held, _] = block_plain_messages(&site, &jobs);
    for id in [&held, &first] {
        for verb in ["queue dead-letter", "fail"] {
            let printed = site.expect_exit(1, &format!("{verb} jobs:invoices {id} --yes"));
            assert_contains(&printed, &["Nothing was changed", "scope", "cancel it"]);
        }
        assert!(!site.entry(kind, id).unwrap().can_dead_letter);
    }

    site.expect_exit(0, &format!("queue cancel jobs:invoices {held} --yes"));
    site.receiver.fix("a-0");
    site.expect_exit(0, &format!("queue run-now jobs:invoices {first} --yes"));
    until("the last message", || site.receiver.attempts("a-2") == 1);
    assert_eq!(site.receiver.effects(""), ["a-0", "a-2"]);
    let dead_letters = site.runtime.block_on(site.operator.dead_letters(&Filter::default(), 9)).unwrap();
    assert_eq!(Vec::from_iter(dead_letters.iter().map(|dead_letter| &dead_letter.id)), [&held]);
}

#[test]
fn plain_message_that_has_failed_in_the_scope_of_its_queue_is_dead_lettered() {
    let kind = Kind::JobFromOutbox;
    let site = Site::on_sled(&[Kind::Job]);
    let [first, ..] = block_plain_messages(&site, &jobs(&site.store, kind));
    site.expect_exit(0, &format!("queue dead-letter jobs:invoices {first} --yes"));
    until("the other messages", || site.receiver.effects("") == ["a-1", "a-2"]);
    assert_eq!(site.dead_letters(kind), [first]);
}
