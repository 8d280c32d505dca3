//! The window's rules, as tables of small cases. Each case begins with a concurrency of eight.

use super::*;
use Event::{
    Arrives, Ends, Runs, Snoozes, SnoozesAgain, SnoozesWithOneKey, Succeeds, SucceedsAfterSnooze, Waits,
};

/// The delay of every snooze.
const DELAY: u64 = 500;

/// Times are in milliseconds. A call that succeeds or snoozes takes no time.
#[derive(Clone, Copy, Debug)]
enum Event {
    /// This much time passes.
    Waits(u64),
    /// This many batches start and call the handler.
    Runs(usize),
    /// The running batch at this index ends. Index 0 is the oldest.
    Ends(usize),
    /// A batch asks for a slot.
    Arrives,
    Succeeds,
    SucceedsAfterSnooze,
    Snoozes,
    SnoozesWithOneKey,
    SnoozesAgain,
}

struct Case {
    state: State,
    scope: Scope,
    now: Duration,
}

fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn snooze(began: Duration) -> Snooze {
    Snooze { began, delay: millis(DELAY), has_snoozed_before: false, has_one_key: false }
}

impl Case {
    fn after(events: &[Event]) -> Self {
        let state = State { concurrency: 8, ..State::default() };
        let mut case = Self { state, scope: Scope::new("test").unwrap(), now: Duration::from_secs(100) };
        for &event in events {
            case.apply(event);
        }
        case
    }

    fn apply(&mut self, event: Event) {
        let Self { state, scope, now } = self;
        match event {
            Waits(time) => *now += millis(time),
            Runs(count) => {
                for _ in 0..count {
                    let start = state.next_number();
                    state.running.insert(start, Running { began: *now, has_called: true });
                }
            }
            Ends(index) => {
                let start = *state.running.keys().nth(index).unwrap();
                let batch = state.running.remove(&start).unwrap();
                state.record_time(start, *now - batch.began);
            }
            Arrives => state.check_queue(scope, *now),
            Succeeds => state.record_success(scope, *now, /* was_snoozed */ false),
            SucceedsAfterSnooze => state.record_success(scope, *now, /* was_snoozed */ true),
            Snoozes => _ = state.record_snooze(scope, snooze(*now), *now),
            SnoozesWithOneKey => {
                _ = state.record_snooze(scope, Snooze { has_one_key: true, ..snooze(*now) }, *now)
            }
            SnoozesAgain => {
                _ = state.record_snooze(scope, Snooze { has_snoozed_before: true, ..snooze(*now) }, *now)
            }
        }
    }

    /// Returns how many milliseconds the batch of this `arrival` waits before it starts or asks again.
    fn wait_of(&self, arrival: u64) -> u128 {
        self.state.opens_at(arrival, self.now).saturating_sub(self.now).as_millis()
    }
}

fn assert_limits(table: &[(&str, &[Event], Option<usize>)]) {
    for (rule, events, limit) in table {
        assert_eq!(Case::after(events).state.limit, *limit, "{rule}");
    }
}

#[test]
fn snoozes_halve_the_window_and_successes_widen_it() {
    assert_limits(&[
        ("it starts without a limit", &[Runs(8), Succeeds], None),
        ("a snooze halves the batches in flight", &[Runs(6), Snoozes], Some(3)),
        ("another snooze halves the limit", &[Runs(8), Snoozes, Snoozes], Some(2)),
        ("the limit is at least one", &[Runs(1), Snoozes], Some(1)),
        ("a single key halves the concurrency", &[Runs(1), SnoozesWithOneKey], Some(4)),
        ("except under throttling", &[SucceedsAfterSnooze, Runs(1), SnoozesWithOneKey], Some(1)),
        ("a success adds one", &[Runs(8), Snoozes, Succeeds], Some(5)),
        ("unless it was snoozed before", &[Runs(8), Snoozes, SucceedsAfterSnooze], Some(4)),
        (
            "the limit ends at the concurrency",
            &[Runs(8), Snoozes, Succeeds, Succeeds, Succeeds, Succeeds],
            None,
        ),
    ]);
}

#[test]
fn calls_that_began_before_a_shrinking_do_not_change_the_limit() {
    let Case { mut state, scope, now } = Case::after(&[Runs(8), Waits(10), Snoozes]);
    let began = now - millis(10);
    state.record_snooze(&scope, snooze(began), now);
    assert_eq!(state.limit, Some(4));
    state.record_success(&scope, began, /* was_snoozed */ false);
    assert_eq!(state.limit, Some(4));
}

#[test]
fn snoozes_are_ignored_while_they_are_due_to_certain_keys() {
    assert_limits(&[
        ("a repeated snooze may be due to a key", &[Runs(8), SnoozesAgain], None),
        ("under throttling it counts", &[SucceedsAfterSnooze, Runs(8), SnoozesAgain], Some(4)),
        ("a success just after it reopens the window", &[Runs(8), Snoozes, SnoozesAgain, Succeeds], None),
        ("a later success only adds one", &[Runs(8), Snoozes, SnoozesAgain, Waits(2000), Succeeds], Some(5)),
        ("keys are then blamed", &[SnoozesAgain, Succeeds, Waits(29_999), Runs(8), Snoozes], None),
        ("for 30 s", &[SnoozesAgain, Succeeds, Waits(30_000), Runs(8), Snoozes], Some(4)),
        (
            "or until a snoozed call succeeds",
            &[SnoozesAgain, Succeeds, SucceedsAfterSnooze, Runs(8), Snoozes],
            Some(4),
        ),
    ]);
}

#[test]
fn batches_that_queue_shrink_the_window_to_a_probe() {
    // A batch usually takes 100 ms, so it is slow after 300 ms.
    let after_usual_batch = |events: &[Event]| [&[Runs(1), Waits(100), Ends(0)], events].concat();
    let after_queue = |events: &[Event]| {
        after_usual_batch(&[&[Runs(5), Waits(1000), Arrives], &[Ends(0); 5][..], events].concat())
    };
    assert_limits(&[
        ("five slow batches are a queue", &after_usual_batch(&[Runs(5), Waits(301), Arrives]), Some(1)),
        ("four are not", &after_usual_batch(&[Runs(4), Waits(301), Arrives]), None),
        ("five that are not slow yet are not", &after_usual_batch(&[Runs(5), Waits(300), Arrives]), None),
        ("five that were passed are not", &after_usual_batch(&[Runs(6), Ends(5), Waits(301), Arrives]), None),
        ("nothing is slow before a batch has ended", &[Runs(5), Waits(1000), Arrives], None),
        ("a quick probe confirms the queue", &after_queue(&[Runs(1), Waits(499), Ends(0)]), Some(1)),
        ("a slow probe reopens the window", &after_queue(&[Runs(1), Waits(500), Ends(0)]), None),
    ]);
}

#[test]
fn calls_stay_scarce_until_30_seconds_after_the_last_shrinking() {
    let reopened = [Runs(8), Snoozes, Succeeds, Succeeds, Succeeds, Succeeds];
    for (time, is_shrunk) in [(29_999, true), (30_000, false)] {
        let events = [&reopened[..], &[Waits(time), Succeeds]].concat();
        assert_eq!(Case::after(&events).state.is_shrunk, is_shrunk, "after {time} ms");
    }
}

#[test]
fn new_batch_waits_for_a_full_or_paused_window() {
    let table: [(&str, &[Event], u128); 6] = [
        ("without a limit, it starts", &[Runs(8)], 0),
        ("below the limit, it starts", &[Snoozes], 0),
        ("at the limit, it waits until a batch is overdue", &[Snoozes, Runs(1), Waits(1000)], 3000),
        ("an overdue batch does not count", &[Snoozes, Runs(1), Waits(4000)], 0),
        ("a quick batch is overdue after 2 s", &[Runs(1), Waits(100), Ends(0), Snoozes, Runs(1)], 2000),
        ("a snooze at a limit of one pauses for its delay", &[Snoozes, Snoozes], DELAY.into()),
    ];
    for (rule, events, wait) in table {
        assert_eq!(Case::after(events).wait_of(u64::MAX), wait, "{rule}");
    }
}

#[test]
fn pause_lasts_at_most_two_seconds() {
    let mut case = Case::after(&[Snoozes]);
    let long = Snooze { delay: Duration::from_secs(60), ..snooze(case.now) };
    case.state.record_snooze(&case.scope, long, case.now);
    assert_eq!(case.wait_of(u64::MAX), 2000);
}

#[test]
fn younger_batch_passes_a_waiting_one_only_before_its_earliest_start() {
    let mut case = Case::after(&[]);
    case.state.waiting.insert(1, case.now + millis(300));
    assert_eq!([case.wait_of(1), case.wait_of(2)], [300, 0]);
    case.apply(Waits(300));
    assert_eq!([case.wait_of(1), case.wait_of(2)], [0, 2000]);
}
