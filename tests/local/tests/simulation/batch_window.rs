//! Checks the window of a batch handler under steady traffic: it shrinks for a throttle or an outage, and costs nothing
//! if the handler is merely slow, or if only some keys snooze.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal::worker::{Assignment, DurableRetries, Incoming, Lanes, WorkerBuilder, WorkerConfig};
use einmal::{
    Answers, Context, Delivery, Failure, IdSource, Identify, MemoryConfig, MemoryStore, Policy, Position,
    Reply,
};
use einmal_services::short_or_long;
use einmal_test_support::logs::Logs;
use einmal_test_support::worker::AllOrNothing;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::batch_outages::{Log, NoAck};
use crate::world::{SECOND, World};
use crate::{Report, on_paused_clock, run_seeds};

const MILLI: Duration = Duration::from_millis(1);
const CALL: Duration = Duration::from_millis(20);
const HOUR: Duration = Duration::from_secs(3600);
const KEYS: usize = 1_000;

#[derive(Clone, Copy, Debug)]
struct Traffic {
    seed: u64,
    messages: u32,
    /// The time between two messages.
    gap: Duration,
    is_ordered: bool,
    is_durable: bool,
    /// The messages of the keys below this one never succeed.
    healthy_from: usize,
    /// Whether each message is sent again, ten messages later.
    has_duplicates: bool,
    max_age: Duration,
}

const STEADY: Traffic = Traffic {
    seed: 0,
    messages: 3_000,
    gap: Duration::from_millis(20),
    is_ordered: true,
    is_durable: true,
    healthy_from: 0,
    has_duplicates: false,
    max_age: Duration::from_secs(24 * 3600),
};
const BACKLOG: Traffic = Traffic { messages: 10_000, gap: Duration::ZERO, ..STEADY };

impl Traffic {
    fn in_each_mode(self) -> [Self; 4] {
        [(true, true), (true, false), (false, true), (false, false)].map(|(is_ordered, is_durable)| Self {
            is_ordered,
            is_durable,
            ..self
        })
    }
}

/// For how long a call runs, and whether it then snoozes.
type Response = (Duration, Option<Duration>);
/// In place of a snooze, this fails the call.
const FAILS: Duration = Duration::MAX;

#[derive(Debug, Default)]
struct Figures {
    calls: usize,
    refused: usize,
    /// The calls with a message whose snooze had not ended.
    early: usize,
    /// Those of them that no bisection explains.
    unexplained: usize,
    /// The times from arrival to success, in ascending order.
    delays: Vec<Duration>,
}

impl Figures {
    fn max_delay(&self) -> Duration {
        self.delays[self.delays.len() - 1]
    }

    fn median_delay(&self) -> Duration {
        self.delays[self.delays.len() / 2]
    }
}

#[derive(Default)]
struct State {
    figures: Figures,
    /// The end of each message's last snooze, and the index of the batch in `refused`.
    snoozes: BTreeMap<u32, (Duration, usize)>,
    /// Each refused batch, and whether one of its halves has run by itself.
    refused: Vec<(Vec<u32>, bool)>,
    /// The messages that have succeeded, in order.
    done: Vec<u32>,
}

impl State {
    fn record_call(&mut self, ids: &[u32], now: Duration) {
        let snoozes = ids.iter().filter_map(|id| self.snoozes.get(id));
        let cut_short = Vec::from_iter(snoozes.filter(|(until, _)| now < *until).map(|(_, batch)| *batch));
        for batch in &cut_short {
            let (whole, is_bisected) = &mut self.refused[*batch];
            let (first, second) = whole.split_at(whole.len() / 2);
            *is_bisected |= ids == first || (ids == second && !first.is_empty());
        }
        self.figures.calls += 1;
        self.figures.early += usize::from(!cut_short.is_empty());
        self.figures.unexplained += usize::from(cut_short.iter().any(|batch| !self.refused[*batch].1));
    }
}

/// Runs until each healthy message has succeeded once. `respond` gets the time and the keys of each call.
fn run(traffic: Traffic, respond: impl FnMut(Duration, &[usize]) -> Response + Send + 'static) -> Figures {
    let mut rng = StdRng::seed_from_u64(traffic.seed);
    let keys = Arc::new(Vec::from_iter((0..traffic.messages).map(|_| rng.random_range(0..KEYS))));
    let healthy = keys.iter().filter(|key| **key >= traffic.healthy_from).count();
    let State { mut figures, mut done, .. } = on_paused_clock(async {
        let (state, began) = (Arc::<Mutex<State>>::default(), Instant::now());
        let shared = (Arc::clone(&state), Arc::clone(&keys), Arc::new(Mutex::new(respond)));
        let handler = move |batch: Vec<Context>| {
            let (state, keys, respond) = shared.clone();
            async move {
                let id = |context: &Context| context.key().id().as_str().parse().unwrap();
                let (ids, now): (Vec<u32>, _) = (batch.iter().map(id).collect(), began.elapsed());
                let (time, snooze) =
                    respond.lock().unwrap()(now, &Vec::from_iter(ids.iter().map(|id| keys[*id as usize])));
                state.lock().unwrap().record_call(&ids, now);
                sleep(time).await;
                let State { figures, snoozes, refused, done } = &mut *state.lock().unwrap();
                if snooze == Some(FAILS) {
                    return Err(Failure::reject("invalid"));
                } else if let Some(delay) = snooze {
                    figures.refused += 1;
                    // A message gets its last try at `max_age`, however long it has snoozed.
                    let until = |id| (now + time + delay).min(traffic.gap * id + traffic.max_age);
                    snoozes.extend(ids.iter().map(|id| (*id, (until(*id), refused.len()))));
                    refused.push((ids, false));
                    return Err(Failure::snooze(delay));
                }
                figures.delays.extend(ids.iter().map(|id| began.elapsed().saturating_sub(traffic.gap * *id)));
                done.extend(ids);
                Ok::<Answers, _>(batch.iter().map(|_| Ok(Reply::none())).collect())
            }
        };
        let clock = World::new(traffic.seed).process_clock();
        let builder = WorkerBuilder::new(Log, WorkerConfig::default())
            .identify(Identify::new([IdSource::JsonPointer("/id".into())]))
            .clock(clock.clone())
            .policy(Policy::builder().max_age(traffic.max_age).build().unwrap())
            .durable_retries(traffic.is_durable.then(DurableRetries::default));
        let builder = if traffic.is_ordered { builder.order_by_key() } else { builder.lanes(Lanes::None) };
        let worker = builder
            .build_batch(MemoryStore::new(MemoryConfig::default(), clock), AllOrNothing(handler))
            .unwrap();
        let (source, receiver) = mpsc::channel(2 * keys.len());
        tokio::spawn(async move { worker.run(receiver, CancellationToken::new()).await });
        let mut offsets = 0..;
        for id in 0..traffic.messages {
            sleep_until(began + traffic.gap * id).await;
            for id in [Some(id), id.checked_sub(10).filter(|_| traffic.has_duplicates)].into_iter().flatten()
            {
                let key = keys[id as usize];
                let position =
                    Position::in_log("log", (key % 6).try_into().unwrap(), offsets.next().unwrap());
                let delivery = Delivery::new(position, Some(format!(r#"{{"id":"{id}"}}"#).into()))
                    .with_key(Some(key.to_string().into()));
                let incoming = Incoming { delivery, assignment: Assignment::default(), ack: NoAck };
                assert!(source.try_send(incoming).is_ok());
            }
        }
        while state.lock().unwrap().done.len() < healthy
            && began.elapsed() < traffic.max_age.min(3 * HOUR) + 600 * SECOND
        {
            sleep(SECOND).await;
        }
        std::mem::take(&mut *state.lock().unwrap())
    });
    assert_eq!(done.len(), healthy, "{traffic:?} has not drained");
    if !traffic.is_ordered {
        done.sort_unstable();
    }
    done.sort_by_key(|id| keys[*id as usize]);
    assert!(done.is_sorted_by(|one, next| keys[*one as usize] != keys[*next as usize] || one < next));
    figures.delays.sort_unstable();
    let Figures { calls, refused, early, unexplained, .. } = figures;
    let Traffic { is_ordered, is_durable, .. } = traffic;
    let (median, max) = (figures.median_delay(), figures.max_delay());
    println!(
        "ordered: {is_ordered}, durable: {is_durable}: delays of {median:?} and up to {max:?}, {calls} calls, \
         {refused} refused, {early} early, {unexplained} unexplained"
    );
    assert_eq!(unexplained, 0, "{traffic:?}");
    figures
}

/// An API that takes five calls a second, and a burst of five. Without a `snooze`, the handler waits for its turn.
fn throttle(snooze: Option<Duration>) -> impl FnMut(Duration, &[usize]) -> Response {
    let mut paid_until = Duration::ZERO;
    move |now, _| {
        let wait = paid_until.saturating_sub(now + 800 * MILLI);
        if snooze.is_some() && !wait.is_zero() {
            return (CALL, snooze);
        }
        paid_until = paid_until.max(now) + 200 * MILLI;
        (wait + CALL, None)
    }
}

/// An API that refuses every call with one of the first `keys`.
fn tenant(keys: usize, snooze: Duration) -> impl FnMut(Duration, &[usize]) -> Response {
    move |_, batch| (CALL, batch.iter().any(|key| *key < keys).then_some(snooze))
}

#[test]
fn throttled_steady_traffic_has_short_delays() {
    let simulate = |seed| {
        let snooze = (seed % 2 == 1).then_some(SECOND);
        // With equal call times, the calls would move in lockstep, which hides how the window overshoots.
        let (mut api, mut rng) = (throttle(snooze), StdRng::seed_from_u64(seed));
        let figures = run(Traffic { seed, ..STEADY }, move |now, keys| {
            let (time, snooze) = api(now, keys);
            (time + MILLI * rng.random_range(0..5), snooze)
        });
        let line = format!("snooze: {snooze:?}, delays of up to {:?}", figures.max_delay());
        let is_good = figures.max_delay() < 10 * SECOND;
        Report { violations: Vec::from_iter((!is_good).then(|| line.clone())), trace: vec![line] }
    };
    run_seeds(simulate, short_or_long(0..4, 0..24));
}

#[test]
fn outage_with_snoozes_costs_few_calls() {
    for traffic in (Traffic { messages: 600, ..BACKLOG }).in_each_mode() {
        let figures = run(traffic, |now, _| (CALL, (now < 37 * SECOND).then_some(5 * SECOND)));
        // The keys return to full batches, too.
        assert!(figures.calls < 100 && figures.max_delay() < 45 * SECOND, "{traffic:?}");
    }
}

#[test]
fn no_message_runs_before_its_snooze_has_ended() {
    // The longest is beyond the delay that a record can hold.
    for snooze in [SECOND / 10, SECOND, 5 * SECOND, 600 * SECOND] {
        for traffic in (Traffic { messages: 600, ..BACKLOG }).in_each_mode() {
            // The first calls succeed, so that some duplicates are complete when their batches snooze.
            let is_down = move |now| (CALL..CALL + snooze).contains(&now);
            // Without an order or a stored message, only that delay holds a duplicate back.
            let has_duplicates = traffic.is_ordered || traffic.is_durable || snooze < 60 * SECOND;
            let traffic = Traffic { gap: MILLI / 8, has_duplicates, ..traffic };
            let figures = run(traffic, move |now, _| (CALL, is_down(now).then_some(snooze)));
            assert!(figures.refused > 0 && figures.early == 0, "{snooze:?}, {traffic:?}");
        }
    }
}

#[test]
fn long_snooze_of_one_key_dead_letters_no_other() {
    // With so many snoozing keys, the searches find few of the others before their time is up.
    let traffic = Traffic { messages: 200, healthy_from: 900, max_age: 3 * HOUR, ..BACKLOG };
    for traffic in traffic.in_each_mode().into_iter().step_by(short_or_long(3, 1)) {
        run(traffic, tenant(900, 3 * HOUR));
    }
}

#[test]
fn throttled_search_dead_letters_no_healthy_message() {
    let traffic = Traffic { messages: 200, healthy_from: 20, max_age: 240 * SECOND, ..BACKLOG };
    for traffic in traffic.in_each_mode() {
        let (mut tenant, mut api) = (tenant(20, 120 * SECOND), throttle(Some(SECOND)));
        run(traffic, move |now, keys| match tenant(now, keys) {
            (_, None) => api(now, keys),
            refused => refused,
        });
    }
}

#[test]
fn snoozing_tenant_behind_a_throttle_runs_early_only_in_halves() {
    for snooze in [SECOND, 5 * SECOND] {
        for traffic in (Traffic { messages: 600, healthy_from: 20, ..STEADY }).in_each_mode() {
            let (mut tenant, mut api) = (tenant(20, snooze), throttle(Some(SECOND)));
            run(traffic, move |now, keys| match api(now, keys) {
                (_, None) => tenant(now, keys),
                refused => refused,
            });
        }
    }
}

#[test]
fn keys_beside_a_snoozing_tenant_keep_their_rate() {
    for traffic in (Traffic { messages: 2_000, gap: 5 * MILLI, healthy_from: 20, ..STEADY }).in_each_mode() {
        let figures = run(traffic, tenant(20, SECOND));
        // A message that shares a batch with the tenant waits with it once.
        assert!(figures.median_delay() < 2 * CALL && figures.max_delay() < 2 * SECOND, "{traffic:?}");
        if traffic.is_ordered {
            let backlog = Traffic { messages: BACKLOG.messages, gap: BACKLOG.gap, ..traffic };
            assert!(run(backlog, tenant(20, SECOND)).max_delay() < 5 * SECOND, "{backlog:?}");
        }
    }
}

#[test]
fn handler_whose_times_vary_or_grow_keeps_its_rate() {
    type Time = fn(Duration, usize, f64) -> Duration;
    // Each limit is a tenth above what the backlog takes without a window.
    let times: [(Time, u32); 5] = [
        (|_, _, random| (2 * SECOND).mul_f64(random), 17),
        (|_, _, random| SECOND.mul_f64(-(1.0 - random).ln() / 2.0), 9),
        (|_, _, random| if random < 0.33 { 2 * SECOND } else { CALL }, 16),
        (|_, messages, _| CALL * messages as u32, 15),
        // To tell this from a queue, one batch runs by itself, which costs two seconds more.
        (|now, _, _| if now < 5 * CALL { CALL } else { SECOND }, 17),
    ];
    for (time, limit) in times {
        let mut rng = StdRng::seed_from_u64(1);
        let figures = run(BACKLOG, move |now, keys| (time(now, keys.len(), rng.random()), None));
        assert!(figures.max_delay() < limit * SECOND, "{:?}, not {limit} s", figures.max_delay());
    }
}

#[test]
fn bisection_of_failed_batches_does_not_look_like_a_queue() {
    let (logs, traffic) = (Logs::default(), Traffic { gap: MILLI / 4, ..STEADY });
    // The first batches succeed, and set the usual time.
    let api = |now, keys: &[usize]| (CALL, (now > 5 * CALL && keys.len() > 1).then_some(FAILS));
    tracing::dispatcher::with_default(&logs.subscriber(tracing::Level::INFO), || run(traffic, api));
    assert_eq!(logs.lines(&["concurren", "batches"]), [""; 0]);
}

#[test]
fn hanging_call_does_not_block_a_window_of_one() {
    let mut calls = 0;
    let figures = run(Traffic { messages: 500, is_ordered: false, ..STEADY }, move |_, _| {
        calls += 1;
        match calls {
            ..=8 => (CALL, Some(5 * SECOND)),
            9 => (50 * SECOND, None),
            _ => (CALL, None),
        }
    });
    assert!(figures.median_delay() < 5 * SECOND);
}

#[test]
fn log_says_once_that_the_window_has_shrunk_and_recovered() {
    for (snooze, cause) in [(None, "much longer than usual"), (Some(SECOND), "a whole batch has snoozed")] {
        let traffic = Traffic { gap: 30 * MILLI, ..STEADY };
        let (logs, mut api) = (Logs::default(), throttle(snooze));
        tracing::dispatcher::with_default(&logs.subscriber(tracing::Level::INFO), || {
            run(traffic, move |now, keys| if now < 30 * SECOND { api(now, keys) } else { (CALL, None) })
        });
        let lines = logs.lines(&["concurren", "batches"]);
        assert!(
            matches!(&lines[..], [shrunk, recovered] if shrunk.contains(cause) && recovered.contains("again")),
            "{lines:#?}"
        );
    }
}
