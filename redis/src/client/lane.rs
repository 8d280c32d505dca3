//! Sends whatever waits for a connection as one pipeline, and never lingers for more.
//!
//! Calls of one script and slot become one run of it. A durable lane sends `WAITAOF` after each pipeline. That so
//! follows the writes on their own connection, and serves all of them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use redis::{Cmd, Pipeline, RedisWrite, Value, cmd};
use tokio::sync::{mpsc, oneshot};

use super::connection::Connection;
use super::trouble::{Cause, Trouble};
use super::{Call, Reply};

/// The most keys in one run: it blocks the whole server, and Lua takes about 8,000 arguments.
pub(crate) const MOST_KEYS: usize = 1024;
const MOST_CALLS: usize = 1024;

pub(super) struct Waiting {
    pub(super) call: Arc<Call>,
    pub(super) slot: u16,
    /// Another node has sent it here, while its slot moves.
    pub(super) is_asked: bool,
    pub(super) answer: oneshot::Sender<Result<Reply, Trouble>>,
}

/// What has to have a write before it is answered.
#[derive(Clone, Copy, Debug)]
pub(super) struct Wait {
    pub(super) disk: bool,
    pub(super) replicas: u32,
    pub(super) most: Duration,
}

impl Wait {
    pub(super) const fn is_none(self) -> bool {
        !self.disk && self.replicas == 0
    }

    /// Waits for what `connection` has written and had answered. Both commands answer at their time limit too.
    ///
    /// Each step is a round trip of its own, so that it finds its work done. In one pipeline with the writes, `WAITAOF` sleeps
    /// until Redis 7.2's next tick (100 ms). Without `WAIT` before it, a replica answers before its sync, and then only a
    /// second later.
    async fn on(self, connection: &Connection) -> Result<(), Trouble> {
        let Self { disk, replicas: needed, most } = self;
        let (place, millis) = (&connection.place, most.as_millis().to_string());
        let ask = async |command: &Cmd| {
            let mut commands = Pipeline::new();
            let answer = connection.ask_all(commands.add_command(command.clone()), most).await;
            answer.inspect_err(|_| connection.close())?.pop().ok_or_else(Trouble::odd)
        };
        let (mut synced, mut replicas) = (1, needed);
        if needed > 0 {
            replicas = connection.read(ask(cmd("WAIT").arg(needed).arg(&millis)).await?)?;
        }
        if disk && replicas >= needed {
            (synced, replicas) =
                connection.read(ask(cmd("WAITAOF").arg(1).arg(needed).arg(&millis)).await?)?;
        }
        let problem = match synced {
            0_u32 => format!(
                "Redis at {place} has not synced a write within {most:?}: look at its disk, and at `appendfsync`"
            ),
            _ if replicas < needed => {
                let needs = if disk { "; a replica needs `appendonly yes`" } else { "" };
                format!(
                    "{replicas} replicas of Redis at {place} have a write after {most:?}, and {needed} are waited for{needs}"
                )
            }
            _ => return Ok(()),
        };
        Err(Trouble::unavailable(Cause::Other, problem))
    }
}

/// For trouble after the writes have run: no cause must have them sent again as if they had not.
fn after_writes(trouble: Trouble) -> Trouble {
    let is_lost = matches!(trouble.cause, Cause::Broken | Cause::Silent);
    Trouble { cause: if is_lost { trouble.cause } else { Cause::Other }, ..trouble }
}

pub(super) struct Lane {
    pub(super) connection: Connection,
    /// `None` for calls that are answered at once.
    pub(super) wait: Option<Wait>,
    pub(super) vouched: Arc<AtomicU64>,
}

impl Lane {
    /// Ends with its link. Callers are bounded by who makes them.
    pub(super) async fn run(self, mut calls: mpsc::UnboundedReceiver<Waiting>) {
        let mut waiting = Vec::new();
        while calls.recv_many(&mut waiting, MOST_CALLS).await > 0 {
            let runs = runs(waiting.drain(..).filter(|next| !next.answer.is_closed()));
            if !runs.is_empty() {
                self.send(runs).await;
            }
        }
    }

    async fn send(&self, runs: Vec<Run>) {
        let is_asked = |run: &[Waiting]| run.iter().any(|waiting| waiting.is_asked);
        let mut commands = Pipeline::new();
        for (keys, run) in &runs {
            if is_asked(run) {
                commands.cmd("ASKING");
            }
            add(&mut commands, *keys, run);
        }
        let wait = self.wait.filter(|wait| !wait.is_none());
        // Read before the scripts run, so that it is not after their time.
        let before = Some(self.vouched.load(Ordering::Relaxed)).filter(|before| *before != u64::MAX);
        let mut values = match self.connection.ask_all(&commands, Duration::ZERO).await {
            Ok(values) => values.into_iter(),
            Err(trouble) => {
                // An answer that comes late must not be waited for by the next.
                self.connection.close();
                return runs.into_iter().for_each(|(_, run)| tell(run, Err(trouble.clone()), 0));
            }
        };
        let durable = match wait {
            Some(wait) => wait.on(&self.connection).await.map_err(after_writes),
            None => Ok(()),
        };
        for (_, run) in runs {
            let ran = values
                .nth(usize::from(is_asked(&run)))
                .ok_or_else(Trouble::odd)
                .and_then(|value| self.read(value));
            let ran = match is_read(&run) {
                true => {
                    let records = self.records(values.next());
                    ran.and_then(|(now, ..)| Ok((now, false, records?)))
                }
                false => ran,
            };
            let ran = ran.and_then(|(now, has_written, values)| {
                durable.clone()?;
                if has_written && wait.is_some() {
                    self.vouched.store(now, Ordering::Relaxed);
                }
                Ok((now, values))
            });
            // A clock that was set back gives new writes the times of old ones.
            if let (Ok((now, _)), Some(before)) = (&ran, before)
                && *now < before
            {
                self.vouched.store(0, Ordering::Relaxed);
            }
            tell(run, ran, self.vouched.load(Ordering::Relaxed));
        }
    }

    /// The server's time, whether the script has written, and the rest.
    fn read(&self, value: Value) -> Result<(u64, bool, std::vec::IntoIter<Value>), Trouble> {
        let Value::Array(values) = self.connection.unless_error(value)? else { return Err(Trouble::odd()) };
        let mut values = values.into_iter();
        match (values.next(), values.next()) {
            (Some(Value::Int(now)), Some(Value::Int(has_written))) => {
                Ok((now.cast_unsigned(), has_written == 1, values))
            }
            _ => Err(Trouble::odd()),
        }
    }

    /// The answer to an `MGET`.
    fn records(&self, value: Option<Value>) -> Result<std::vec::IntoIter<Value>, Trouble> {
        match self.connection.unless_error(value.ok_or_else(Trouble::odd)?)? {
            Value::Array(records) => Ok(records.into_iter()),
            _ => Err(Trouble::odd()),
        }
    }
}

/// Calls that go as one, and how many keys they have.
type Run = (usize, Vec<Waiting>);

fn runs(waiting: impl Iterator<Item = Waiting>) -> Vec<Run> {
    let mut runs: Vec<Run> = Vec::new();
    for next in waiting {
        let keys = next.call.key_count;
        let goes_with = |other: &Waiting| {
            std::ptr::eq(other.call.script, next.call.script)
                && (other.slot, other.is_asked) == (next.slot, next.is_asked)
        };
        // Among the last few: in a Cluster most have a slot of their own.
        let mut last = runs.iter_mut().rev().take(4).filter(|_| next.call.script.merges);
        match last.find(|(taken, run)| taken + keys <= MOST_KEYS && run.first().is_some_and(goes_with)) {
            Some((taken, run)) => {
                *taken += keys;
                run.push(next);
            }
            None => runs.push((keys, vec![next])),
        }
    }
    runs
}

fn is_read(run: &[Waiting]) -> bool {
    run.first().is_some_and(|first| first.call.is_read())
}

fn add(commands: &mut Pipeline, keys: usize, run: &[Waiting]) {
    let calls = || run.iter().map(|waiting| &*waiting.call);
    let hash = calls().next().map(|first| first.script.hash());
    let mut command = Cmd::with_capacity(3 + 2 * keys, 64 + calls().map(Call::bytes).sum::<usize>());
    if is_read(run) {
        commands.cmd("EVALSHA").arg(hash).arg(0);
        command.arg("MGET");
    } else {
        command.arg("EVALSHA").arg(hash).arg(keys);
    }
    calls()
        .flat_map(Call::keys)
        .chain(calls().flat_map(Call::arguments))
        .for_each(|part| command.write_arg(part));
    commands.add_command(command);
}

fn tell(run: Vec<Waiting>, mut ran: Result<(u64, std::vec::IntoIter<Value>), Trouble>, vouched: u64) {
    for Waiting { call, answer, .. } in run {
        let own = if call.script.merges { call.key_count } else { usize::MAX };
        let reply = ran.as_mut().map(|(now, values)| Reply {
            now: *now,
            vouched,
            values: values.take(own).collect(),
        });
        // Who does not wait any more needs no answer.
        let _ = answer.send(reply.map_err(|trouble| trouble.clone()));
    }
}
