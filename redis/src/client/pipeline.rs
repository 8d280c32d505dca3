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
use super::script_run::{ScriptRun, PendingCall};
use super::error::{Cause, CallError};

const MAX_CALLS: usize = 1024;
/// So many pipelines of the quick lane are under way at once. What comes meanwhile goes together in the next.
const MAX_FAST_IN_FLIGHT: usize = 3;

/// What has to have a write before it is answered.
#[derive(Clone, Copy, Debug)]
pub(super) struct DurabilityWait {
    pub(super) disk: bool,
    pub(super) replicas: u32,
    pub(super) timeout: Duration,
}

impl DurabilityWait {
    pub(super) const fn is_none(self) -> bool {
        !self.disk && self.replicas == 0
    }

    /// Waits for what `connection` has written and had answered. Both commands answer at their time limit too.
    ///
    /// Each step is a round trip of its own, so that it finds its work done. In one pipeline with the writes, `WAITAOF` sleeps
    /// until Redis 7.2's next tick (100 ms). Without `WAIT` before it, a replica answers before its sync, and then only a
    /// second later.
    async fn wait_on(self, connection: &Connection) -> Result<(), CallError> {
        let Self { disk, replicas: needed, timeout } = self;
        let (endpoint, millis) = (&connection.endpoint, timeout.as_millis().to_string());
        let query = async |command: &Cmd| {
            let mut commands = Pipeline::new();
            let response = connection.query_pipeline(commands.add_command(command.clone()), timeout).await;
            response.inspect_err(|_| connection.close())?.pop().ok_or_else(CallError::unexpected_reply)
        };
        let (mut synced, mut replicas) = (1, needed);
        if needed > 0 {
            replicas = connection.read(query(cmd("WAIT").arg(needed).arg(&millis)).await?)?;
        }
        if disk && replicas >= needed {
            (synced, replicas) =
                connection.read(query(cmd("WAITAOF").arg(1).arg(needed).arg(&millis)).await?)?;
        }
        let problem = match synced {
            0_u32 => format!(
                "Redis at {endpoint} has not synced a write within {timeout:?}: look at its disk, and at `appendfsync`"
            ),
            _ if replicas < needed => {
                let needs = if disk { "; a replica needs `appendonly yes`" } else { "" };
                format!(
                    "{replicas} replicas of Redis at {endpoint} have a write after {timeout:?}, and {needed} are waited for{needs}"
                )
            }
            _ => return Ok(()),
        };
        Err(CallError::unavailable(Cause::Other, problem))
    }
}

/// For trouble after the writes have run: no cause must have them sent again as if they had not.
fn after_writes(failure: CallError) -> CallError {
    let is_lost = matches!(failure.cause, Cause::Disconnected | Cause::Timeout);
    CallError { cause: if is_lost { failure.cause } else { Cause::Other }, ..failure }
}

pub(super) struct PipelineTask {
    pub(super) connection: Connection,
    /// `None` for calls that are answered at once.
    pub(super) wait: Option<DurabilityWait>,
    pub(super) durable_before: Arc<AtomicU64>,
}

impl PipelineTask {
    /// Ends with its link. Callers are bounded by who makes them.
    pub(super) async fn run(self, mut calls: mpsc::UnboundedReceiver<PendingCall>) {
        let mut waiting = Vec::new();
        let mut sent = FuturesUnordered::new();
        // One by one where `WAITAOF` follows: it would also wait for the writes of the next.
        let max_in_flight = if self.wait.is_some() { 1 } else { MAX_FAST_IN_FLIGHT };
        loop {
            tokio::select! {
                biased;
                Some(()) = sent.next() => {}
                count = calls.recv_many(&mut waiting, MAX_CALLS), if sent.len() < max_in_flight => {
                    if count == 0 {
                        break;
                    }
                    let runs = ScriptRun::all(waiting.drain(..).filter(|next| !next.response.is_closed()));
                    if !runs.is_empty() {
                        sent.push(self.send(runs));
                    }
                }
            }
        }
        while sent.next().await.is_some() {}
    }

    async fn send(&self, runs: Vec<ScriptRun>) {
        let mut commands = Pipeline::new();
        runs.iter().for_each(|run| run.add_to(&mut commands));
        let wait = self.wait.filter(|wait| !wait.is_none());
        // Read before the scripts run, so that it is not after their time.
        let before = Some(self.durable_before.load(Ordering::Relaxed)).filter(|before| *before != u64::MAX);
        let mut values = match self.connection.query_pipeline(&commands, Duration::ZERO).await {
            Ok(values) => values.into_iter(),
            Err(failure) => {
                // An answer that comes late must not be waited for by the next.
                self.connection.close();
                for run in runs {
                    run.respond(Err(failure.clone()), 0).await;
                }
                return;
            }
        };
        let durable = match wait {
            Some(wait) => wait.wait_on(&self.connection).await.map_err(after_writes),
            None => Ok(()),
        };
        for run in runs {
            let result = values
                .nth(usize::from(run.is_ask_redirect))
                .ok_or_else(CallError::unexpected_reply)
                .and_then(|value| self.read(value));
            let result = match run.is_read() {
                true => {
                    let records = self.records(values.next());
                    result.and_then(|(now, ..)| Ok((now, false, records?)))
                }
                false => result,
            };
            let result = result.and_then(|(now, has_written, values)| {
                durable.clone()?;
                if has_written && wait.is_some() {
                    self.durable_before.store(now, Ordering::Relaxed);
                }
                Ok((now, values))
            });
            // A clock that was set back gives new writes the times of old ones.
            if let (Ok((now, _)), Some(before)) = (&result, before)
                && *now < before
            {
                self.durable_before.store(0, Ordering::Relaxed);
            }
            run.respond(result, self.durable_before.load(Ordering::Relaxed)).await;
        }
    }

    /// The server's time, whether the script has written, and the rest.
    fn read(&self, value: Value) -> Result<(u64, bool, std::vec::IntoIter<Value>), CallError> {
        let Value::Array(values) = self.connection.unless_error(value)? else { return Err(CallError::unexpected_reply()) };
        let mut values = values.into_iter();
        match (values.next(), values.next()) {
            (Some(Value::Int(now)), Some(Value::Int(has_written))) => {
                Ok((now.cast_unsigned(), has_written == 1, values))
            }
            _ => Err(CallError::unexpected_reply()),
        }
    }

    /// The answer to an `MGET`.
    fn records(&self, value: Option<Value>) -> Result<std::vec::IntoIter<Value>, CallError> {
        match self.connection.unless_error(value.ok_or_else(CallError::unexpected_reply)?)? {
            Value::Array(records) => Ok(records.into_iter()),
            _ => Err(CallError::unexpected_reply()),
        }
    }
}
