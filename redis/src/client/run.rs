//! Calls of one script and slot go as one run of it.

use std::sync::Arc;

use redis::{Cmd, Pipeline, RedisWrite, Value};
use tokio::sync::oneshot;

use super::trouble::Trouble;
use super::{Call, Reply};
use crate::scripts::{READ, Script};

/// The most keys in one run: it blocks the whole server, and Lua takes about 8,000 arguments.
pub(crate) const MOST_KEYS: usize = 1024;
/// So many readers are answered before the first of them may ask again. Then the server works while the others are answered.
const READERS_AT_ONCE: usize = 32;

pub(super) struct Waiting {
    pub(super) call: Arc<Call>,
    pub(super) slot: u16,
    /// Another node has sent it here, while its slot moves.
    pub(super) is_asked: bool,
    pub(super) answer: oneshot::Sender<Result<Reply, Trouble>>,
}

/// The server's time, and what is said to all calls of a run, in their order.
pub(super) type Ran = Result<(u64, std::vec::IntoIter<Value>), Trouble>;

pub(super) struct Run {
    script: &'static Script,
    slot: u16,
    pub(super) is_asked: bool,
    keys: usize,
    calls: Vec<Waiting>,
}

impl Run {
    pub(super) fn all(waiting: impl Iterator<Item = Waiting>) -> Vec<Self> {
        let mut runs: Vec<Self> = Vec::new();
        for next in waiting {
            let (script, keys, slot, is_asked) =
                (next.call.script, next.call.key_count, next.slot, next.is_asked);
            let takes_it = |run: &&mut Self| {
                std::ptr::eq(run.script, script)
                    && (run.slot, run.is_asked) == (slot, is_asked)
                    && run.keys + keys <= MOST_KEYS
            };
            // Among the last few: in a Cluster most have a slot of their own.
            match runs.iter_mut().rev().take(4).filter(|_| script.merges).find(takes_it) {
                Some(run) => {
                    run.keys += keys;
                    run.calls.push(next);
                }
                None => runs.push(Self { script, slot, is_asked, keys, calls: vec![next] }),
            }
        }
        runs
    }

    /// Its records are the answer to a command of their own.
    pub(super) fn is_read(&self) -> bool {
        std::ptr::eq(self.script, &READ)
    }

    pub(super) fn add_to(&self, commands: &mut Pipeline) {
        if self.is_asked {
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
        match self.script.terms {
            Some(terms) => add_stretches(&mut command, terms, arguments),
            None => arguments.for_each(|argument| command.write_arg(argument)),
        }
        commands.add_command(command);
    }

    pub(super) async fn tell(self, mut ran: Ran, vouched: u64) {
        // Not writers: the fewer writes come together, the more often the server syncs.
        let at_once = if self.is_read() { READERS_AT_ONCE } else { usize::MAX };
        for (at, Waiting { call, answer, .. }) in self.calls.into_iter().enumerate() {
            if at == at_once {
                tokio::task::yield_now().await;
            }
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
}

/// As `stretches.lua` reads them. Lua pays for each byte that it is given, and for each piece that it cuts off.
fn add_stretches<'a>(command: &mut Cmd, terms: usize, arguments: impl Iterator<Item = &'a [u8]>) {
    let mut stretches: Vec<(usize, &[u8])> = Vec::new();
    for (number, argument) in (1..).zip(arguments) {
        let (terms, own) = argument.split_at(terms.min(argument.len()));
        command.write_arg(own);
        match stretches.last_mut() {
            Some((end, last)) if *last == terms => *end = number,
            _ => stretches.push((number, terms)),
        }
    }
    command.arg(stretches);
}
