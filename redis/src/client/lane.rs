//! Sends whatever waits for a connection as one pipeline, and never lingers for more.
//!
//! A durable lane sends `WAITAOF` after each pipeline. That so follows the writes on their own connection, and serves all of them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use redis::{Cmd, Pipeline, Value, cmd};
use tokio::sync::mpsc;

use super::connection::Connection;
use super::run::{Run, Waiting};
use super::trouble::{Cause, Trouble};

const MOST_CALLS: usize = 1024;
/// So many pipelines of the quick lane are under way at once. What comes meanwhile goes together in the next.
const MOST_QUICK: usize = 3;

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
        let mut sent = FuturesUnordered::new();
        // One by one where `WAITAOF` follows: it would also wait for the writes of the next.
        let most = if self.wait.is_some() { 1 } else { MOST_QUICK };
        loop {
            tokio::select! {
                biased;
                Some(()) = sent.next() => {}
                count = calls.recv_many(&mut waiting, MOST_CALLS), if sent.len() < most => {
                    if count == 0 {
                        break;
                    }
                    let runs = Run::all(waiting.drain(..).filter(|next| !next.answer.is_closed()));
                    if !runs.is_empty() {
                        sent.push(self.send(runs));
                    }
                }
            }
        }
        while sent.next().await.is_some() {}
    }

    async fn send(&self, runs: Vec<Run>) {
        let mut commands = Pipeline::new();
        runs.iter().for_each(|run| run.add_to(&mut commands));
        let wait = self.wait.filter(|wait| !wait.is_none());
        // Read before the scripts run, so that it is not after their time.
        let before = Some(self.vouched.load(Ordering::Relaxed)).filter(|before| *before != u64::MAX);
        let mut values = match self.connection.ask_all(&commands, Duration::ZERO).await {
            Ok(values) => values.into_iter(),
            Err(trouble) => {
                // An answer that comes late must not be waited for by the next.
                self.connection.close();
                for run in runs {
                    run.tell(Err(trouble.clone()), 0).await;
                }
                return;
            }
        };
        let durable = match wait {
            Some(wait) => wait.on(&self.connection).await.map_err(after_writes),
            None => Ok(()),
        };
        for run in runs {
            let ran = values
                .nth(usize::from(run.is_asked))
                .ok_or_else(Trouble::odd)
                .and_then(|value| self.read(value));
            let ran = match run.is_read() {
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
            run.tell(ran, self.vouched.load(Ordering::Relaxed)).await;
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
