//! Merges waiting calls that have the same script and slot into one `EVALSHA`, and splits its reply among them.

use std::sync::Arc;

use redis::{Cmd, Pipeline, RedisWrite, Value};
use tokio::sync::oneshot;

use super::error::CallError;
use super::{Call, Reply, access};
use crate::scripts::{READ, Script};

/// The maximum number of keys in one run. A script blocks the whole server, and Lua accepts about 8,000 arguments.
pub(crate) const MAX_KEYS: usize = 1024;
/// After responding to this many plain reads, the task yields so that their callers can send their next calls. The
/// server then has work while the remaining callers get their responses.
const READERS_BEFORE_YIELD: usize = 32;

pub(super) struct PendingCall {
    pub(super) call: Arc<Call>,
    pub(super) slot: u16,
    /// Whether another node redirected the call here with `ASK`, because its slot is migrating.
    pub(super) is_ask_redirect: bool,
    pub(super) response: oneshot::Sender<Result<Reply, CallError>>,
}

/// The server's time, and the reply values for all calls of a run, in order.
pub(super) type RunResult = Result<(u64, std::vec::IntoIter<Value>), CallError>;

/// One execution of a script, for one or more merged calls.
pub(super) struct ScriptRun {
    script: &'static Script,
    slot: u16,
    pub(super) is_ask_redirect: bool,
    keys: usize,
    calls: Vec<PendingCall>,
}

impl ScriptRun {
    /// Merges the waiting calls into runs. The search for a matching run is limited, so the result may not be
    /// minimal.
    pub(super) fn merge(waiting: impl Iterator<Item = PendingCall>) -> Vec<Self> {
        let mut runs: Vec<Self> = Vec::new();
        for next in waiting {
            let script = next.call.script;
            let keys = next.call.key_count;
            let slot = next.slot;
            let is_ask_redirect = next.is_ask_redirect;
            let can_merge = |run: &&mut Self| {
                std::ptr::eq(run.script, script)
                    && (run.slot, run.is_ask_redirect) == (slot, is_ask_redirect)
                    && run.keys + keys <= MAX_KEYS
            };
            // Search only the last few runs, because in a Cluster most calls have a different slot.
            match runs.iter_mut().rev().take(4).filter(|_| script.merges).find(can_merge) {
                Some(run) => {
                    run.keys += keys;
                    run.calls.push(next);
                }
                None => runs.push(Self { script, slot, is_ask_redirect, keys, calls: vec![next] }),
            }
        }
        runs
    }

    /// Returns whether this is a plain read, whose records come from a separate `MGET`.
    pub(super) fn is_read(&self) -> bool {
        std::ptr::eq(self.script, &READ)
    }

    pub(super) fn add_to(&self, commands: &mut Pipeline, is_read_only: bool) {
        if self.is_ask_redirect {
            commands.cmd("ASKING");
        }
        let calls = || self.calls.iter().map(|waiting| &*waiting.call);
        let mut command = Cmd::with_capacity(5 + 2 * self.keys, 64 + calls().map(Call::bytes).sum::<usize>());
        let source = is_read_only.then(|| access::read_only_source(self.script));
        let (eval, script) =
            source.as_deref().map_or(("EVALSHA", self.script.hash()), |source| ("EVAL_RO", source));
        if self.is_read() {
            // The script uses no key, but some hosted services refuse a script without one.
            commands.cmd(eval).arg(script).arg(1).arg(calls().flat_map(Call::keys).next());
            command.arg("MGET");
        } else {
            command.arg(eval).arg(script).arg(self.keys);
        }
        calls().flat_map(Call::keys).for_each(|key| command.write_arg(key));
        let arguments = calls().flat_map(Call::arguments);
        match self.script.prefix_len {
            Some(prefix_len) => add_segments(&mut command, prefix_len, arguments),
            None => arguments.for_each(|argument| command.write_arg(argument)),
        }
        commands.add_command(command);
    }

    pub(super) async fn respond(self, mut result: RunResult, durable_before: u64) {
        // Do not yield for writers: smaller batches of writes would make the server sync more often.
        let yield_at = if self.is_read() { READERS_BEFORE_YIELD } else { usize::MAX };
        for (index, PendingCall { call, response, .. }) in self.calls.into_iter().enumerate() {
            if index == yield_at {
                tokio::task::yield_now().await;
            }
            let value_count = if call.script.merges { call.key_count } else { usize::MAX };
            let reply = result.as_mut().map(|(now, values)| Reply {
                now: *now,
                durable_before,
                values: values.take(value_count).collect(),
            });
            // A caller that was dropped needs no response.
            let _ = response.send(reply.map_err(|failure| failure.clone()));
        }
    }
}

/// Writes the arguments in the format of `segments.lua`, which sends a shared prefix only once. In Lua, every
/// argument byte and every substring has a cost.
fn add_segments<'a>(command: &mut Cmd, prefix_len: usize, arguments: impl Iterator<Item = &'a [u8]>) {
    let mut segments: Vec<(usize, &[u8])> = Vec::new();
    for (number, argument) in (1..).zip(arguments) {
        let (prefix, suffix) = argument.split_at(prefix_len.min(argument.len()));
        command.write_arg(suffix);
        match segments.last_mut() {
            Some((end, last)) if *last == prefix => *end = number,
            _ => segments.push((number, prefix)),
        }
    }
    command.arg(segments);
}
