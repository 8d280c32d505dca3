//! Calls of one script and slot go as one run of it.

use std::sync::Arc;

use redis::{Cmd, Pipeline, RedisWrite, Value};
use tokio::sync::oneshot;

use super::error::CallError;
use super::{Call, Reply};
use crate::scripts::{READ, Script};

/// The most keys in one run: it blocks the whole server, and Lua takes about 8,000 arguments.
pub(crate) const MAX_KEYS: usize = 1024;
/// So many readers are answered before the first of them may ask again. Then the server works while the others are answered.
const READERS_BEFORE_YIELD: usize = 32;

pub(super) struct PendingCall {
    pub(super) call: Arc<Call>,
    pub(super) slot: u16,
    /// Another node has sent it here, while its slot moves.
    pub(super) is_ask_redirect: bool,
    pub(super) response: oneshot::Sender<Result<Reply, CallError>>,
}

/// The server's time, and what is said to all calls of a run, in their order.
pub(super) type RunResult = Result<(u64, std::vec::IntoIter<Value>), CallError>;

pub(super) struct ScriptRun {
    script: &'static Script,
    slot: u16,
    pub(super) is_ask_redirect: bool,
    keys: usize,
    calls: Vec<PendingCall>,
}

impl ScriptRun {
    pub(super) fn all(waiting: impl Iterator<Item = PendingCall>) -> Vec<Self> {
        let mut runs: Vec<Self> = Vec::new();
        for next in waiting {
            let (script, keys, slot, is_ask_redirect) =
                (next.call.script, next.call.key_count, next.slot, next.is_ask_redirect);
            let can_merge = |run: &&mut Self| {
                std::ptr::eq(run.script, script)
                    && (run.slot, run.is_ask_redirect) == (slot, is_ask_redirect)
                    && run.keys + keys <= MAX_KEYS
            };
            // Among the last few: in a Cluster most have a slot of their own.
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

    /// Its records are the answer to a command of their own.
    pub(super) fn is_read(&self) -> bool {
        std::ptr::eq(self.script, &READ)
    }

    pub(super) fn add_to(&self, commands: &mut Pipeline) {
        if self.is_ask_redirect {
            commands.cmd("ASKING");
        }
        let calls = || self.calls.iter().map(|waiting| &*waiting.call);
        let mut command = Cmd::with_capacity(5 + 2 * self.keys, 64 + calls().map(Call::bytes).sum::<usize>());
        if self.is_read() {
            commands.cmd("EVALSHA").arg(self.script.hash()).arg(0);
            command.arg("MGET");
        } else {
            command.arg("EVALSHA").arg(self.script.hash()).arg(self.keys);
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
        // Not writers: the fewer writes come together, the more often the server syncs.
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
            // Who does not wait any more needs no answer.
            let _ = response.send(reply.map_err(|failure| failure.clone()));
        }
    }
}

/// As `segments.lua` reads them. Lua pays for each byte that it is given, and for each piece that it cuts off.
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
