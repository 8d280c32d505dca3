//! The task that sends all calls waiting for a connection as one pipeline, with no linger time.
//!
//! On the durable connection, each pipeline is followed by one `WAITAOF`. That keeps `WAITAOF` on the same connection
//! as the writes, and confirms all of them together.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use redis::{Cmd, Pipeline, Value, cmd};
use tokio::sync::mpsc;

use super::connection::Connection;
use super::error::{CallError, Cause};
use super::script_run::{PendingCall, ScriptRun};

/// The maximum number of calls in one pipeline.
const MAX_CALLS: usize = 1024;
/// The maximum number of pipelines in flight on the fast connection. Further calls are batched into the next
/// pipeline.
const MAX_FAST_IN_FLIGHT: usize = 3;

/// Where a write must arrive before it is confirmed: on the disk, on replicas, or both.
#[derive(Clone, Copy, Debug)]
pub(super) struct DurabilityWait {
    pub(super) disk: bool,
    /// Whether the disks to wait for include that of the primary.
    pub(super) local: bool,
    pub(super) replicas: u32,
    pub(super) timeout: Duration,
}

impl DurabilityWait {
    pub(super) const fn is_none(self) -> bool {
        !self.disk && self.replicas == 0
    }

    /// Waits until the writes that were acknowledged on `connection` are durable. `WAIT` and `WAITAOF` also reply
    /// when their timeout expires.
    ///
    /// Each command is a separate round trip, so that the work it waits for is already done. In the same pipeline as
    /// the writes, `WAITAOF` sleeps until Redis 7.2's next tick (100 ms). Without a preceding `WAIT`, a replica
    /// reports before its sync, and reports again only a second later.
    async fn wait_on(self, connection: &Connection) -> Result<(), CallError> {
        let Self { disk, local, replicas: needed, timeout } = self;
        let endpoint = &connection.endpoint;
        let millis = timeout.as_millis().to_string();
        let query = async |command: &Cmd| {
            let mut commands = Pipeline::new();
            let response = connection.query_pipeline(commands.add_command(command.clone()), timeout).await;
            response.inspect_err(|_| connection.close())?.pop().ok_or_else(CallError::unexpected_reply)
        };
        let mut synced = 1;
        let mut replicas = needed;
        if needed > 0 {
            replicas = connection.read(query(cmd("WAIT").arg(needed).arg(&millis)).await?)?;
        }
        if disk && replicas >= needed {
            (synced, replicas) = connection
                .read(query(cmd("WAITAOF").arg(u8::from(local)).arg(needed).arg(&millis)).await?)?;
        }
        let problem = match synced {
            0_u32 if local => format!(
                "Redis at {endpoint} has not synced a write within {timeout:?}: check its disk and its `appendfsync` setting"
            ),
            _ if replicas < needed => {
                let needs = if disk { "; a replica needs `appendonly yes`" } else { "" };
                format!(
                    "{replicas} replicas of Redis at {endpoint} confirmed a write within {timeout:?}, but `wait_for_replicas` is {needed}{needs}"
                )
            }
            _ => return Ok(()),
        };
        Err(CallError::unavailable(Cause::Other, problem))
    }
}

/// Adjusts an error that occurs after the writes have run, so that the client does not resend them as if they had not
/// run.
fn after_writes(failure: CallError) -> CallError {
    let is_lost = matches!(failure.cause, Cause::Disconnected | Cause::Timeout);
    CallError { cause: if is_lost { failure.cause } else { Cause::Other }, ..failure }
}

pub(super) struct PipelineTask {
    pub(super) connection: Connection,
    /// `None` on the fast connection, whose calls do not wait for durability.
    pub(super) wait: Option<DurabilityWait>,
    pub(super) is_read_only: bool,
    /// The server's time before which all writes are known to be durable. Both tasks of a link share it.
    pub(super) durable_before: Arc<AtomicU64>,
}

impl PipelineTask {
    /// Runs until the link is dropped. The channel is unbounded, because the callers limit their own concurrency.
    pub(super) async fn run(self, mut calls: mpsc::UnboundedReceiver<PendingCall>) {
        let mut waiting = Vec::new();
        let mut sent = FuturesUnordered::new();
        // Send one pipeline at a time if `WAITAOF` follows, because it would also wait for the next pipeline's
        // writes.
        let max_in_flight = if self.wait.is_some() { 1 } else { MAX_FAST_IN_FLIGHT };
        loop {
            tokio::select! {
                biased;
                Some(()) = sent.next() => {}
                count = calls.recv_many(&mut waiting, MAX_CALLS), if sent.len() < max_in_flight => {
                    if count == 0 {
                        break;
                    }
                    let runs = ScriptRun::merge(waiting.drain(..).filter(|next| !next.response.is_closed()));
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
        runs.iter().for_each(|run| run.add_to(&mut commands, self.is_read_only));
        let wait = self.wait.filter(|wait| !wait.is_none());
        // Read this before the scripts run, so that it cannot be later than their time.
        let before = Some(self.durable_before.load(Ordering::Relaxed)).filter(|before| *before != u64::MAX);
        let mut values = match self.connection.query_pipeline(&commands, Duration::ZERO).await {
            Ok(values) => values.into_iter(),
            Err(failure) => {
                // Close the connection, so that the next pipeline does not wait behind a late reply.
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
            // If the server's clock was set back, new writes would look older than the durable point, so reset it.
            if let (Ok((now, _)), Some(before)) = (&result, before)
                && *now < before
            {
                self.durable_before.store(0, Ordering::Relaxed);
            }
            run.respond(result, self.durable_before.load(Ordering::Relaxed)).await;
        }
    }

    /// Splits a script's reply into the server's time, whether the script wrote anything, and the remaining values.
    fn read(&self, value: Value) -> Result<(u64, bool, std::vec::IntoIter<Value>), CallError> {
        let Value::Array(values) = self.connection.unless_error(value)? else {
            return Err(CallError::unexpected_reply());
        };
        let mut values = values.into_iter();
        match (values.next(), values.next()) {
            (Some(Value::Int(now)), Some(Value::Int(has_written))) => {
                Ok((now.cast_unsigned(), has_written == 1, values))
            }
            _ => Err(CallError::unexpected_reply()),
        }
    }

    /// Decodes the reply to an `MGET`.
    fn records(&self, value: Option<Value>) -> Result<std::vec::IntoIter<Value>, CallError> {
        match self.connection.unless_error(value.ok_or_else(CallError::unexpected_reply)?)? {
            Value::Array(records) => Ok(records.into_iter()),
            _ => Err(CallError::unexpected_reply()),
        }
    }
}
