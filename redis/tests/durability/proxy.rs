//! A proxy between a store and its Redis server that pauses at a chosen command, so that a test can decide what happens to it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal_redis::{RedisConfig, RedisStore};
use einmal_services::proxy::{self, Action, Direction, Hook};
use tokio::sync::oneshot;

use crate::common::Node;
use crate::helpers::connect;

/// What happens to the command at which the proxy has paused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CommandAction {
    /// The command is forwarded.
    Forward,
    /// The connection is closed before the command reaches the server.
    Cut,
    /// The command runs, and the connection is closed before the reply reaches the client.
    LoseReply,
}

struct Breakpoint {
    command: &'static str,
    /// How many more of these commands pass before the proxy pauses.
    skip: usize,
    reached: oneshot::Sender<oneshot::Sender<CommandAction>>,
}

pub(crate) struct Proxy {
    breakpoint: Arc<Mutex<Option<Breakpoint>>>,
    _tcp: proxy::Proxy,
}

impl Proxy {
    /// Starts a proxy for `node`, and returns it with a store that connects through it.
    pub(crate) async fn start(node: &Node) -> (Self, RedisStore) {
        let breakpoint = Arc::default();
        let new_hook = {
            let breakpoint = Arc::clone(&breakpoint);
            move |_| RedisHook { breakpoint: Arc::clone(&breakpoint), lose_reply: AtomicBool::new(false) }
        };
        let upstream = format!("127.0.0.1:{}", node.server.port);
        let tcp = proxy::Proxy::start_with_hook(upstream, new_hook).await.unwrap();
        let config =
            RedisConfig::builder(format!("redis://{}", tcp.address())).timeout(Duration::from_secs(60));
        (Self { breakpoint, _tcp: tcp }, connect(config).await.unwrap())
    }

    /// Lets `command` pass `skip` times, and pauses at the next one. The receiver then yields a sender for its [`CommandAction`].
    pub(crate) fn stop_at(
        &self,
        command: &'static str,
        skip: usize,
    ) -> oneshot::Receiver<oneshot::Sender<CommandAction>> {
        let (reached, stopped) = oneshot::channel();
        *self.breakpoint.lock().unwrap() = Some(Breakpoint { command, skip, reached });
        stopped
    }

    /// Runs `call`, and loses the reply to its first script.
    pub(crate) async fn with_lost_reply<T>(&self, call: impl Future<Output = T>) -> T {
        let stopped = self.stop_at("EVALSHA", 0);
        tokio::join!(call, async { stopped.await.unwrap().send(CommandAction::LoseReply).unwrap() }).0
    }
}

/// Checks the commands of one connection against the breakpoint.
struct RedisHook {
    breakpoint: Arc<Mutex<Option<Breakpoint>>>,
    lose_reply: AtomicBool,
}

impl RedisHook {
    async fn action_for(&self, command: &[u8]) -> CommandAction {
        let is_reached = |breakpoint: &mut Breakpoint| {
            let matches = breakpoint.command.as_bytes() == command;
            let is_reached = matches && breakpoint.skip == 0;
            breakpoint.skip = breakpoint.skip.saturating_sub(matches.into());
            is_reached
        };
        let Some(breakpoint) = self.breakpoint.lock().unwrap().take_if(is_reached) else {
            return CommandAction::Forward;
        };
        let (decide, decided) = oneshot::channel();
        breakpoint.reached.send(decide).unwrap();
        decided.await.unwrap()
    }
}

impl Hook for RedisHook {
    fn frame_len(&self, direction: Direction, buffer: &[u8]) -> Option<usize> {
        match direction {
            Direction::ToBroker => parse_command(buffer).map(|(_, len)| len),
            Direction::ToClient => Some(buffer.len()),
        }
    }

    async fn on_frame(&self, direction: Direction, frame: &mut Vec<u8>) -> Action {
        match direction {
            Direction::ToClient if self.lose_reply.load(Ordering::Relaxed) => return Action::Close,
            Direction::ToClient => {}
            Direction::ToBroker => match self.action_for(parse_command(frame).unwrap().0[0]).await {
                CommandAction::Cut => return Action::Close,
                CommandAction::LoseReply => self.lose_reply.store(true, Ordering::Relaxed),
                CommandAction::Forward => {}
            },
        }
        Action::Forward
    }
}

/// Returns the words and total length of the first command in `buffer`, or `None` if the command is incomplete.
pub(crate) fn parse_command(buffer: &[u8]) -> Option<(Vec<&[u8]>, usize)> {
    let (mut rest, mut words) = (buffer, Vec::new());
    for _ in 0..take_length(&mut rest)? {
        let len = take_length(&mut rest)?;
        words.push(rest.get(..len)?);
        rest = rest.get(len + 2..)?;
    }
    Some((words, buffer.len() - rest.len()))
}

/// Consumes a RESP header line such as `*3` or `$5`, and returns its number.
fn take_length(rest: &mut &[u8]) -> Option<usize> {
    let (line, after) = rest.split_at(rest.iter().position(|byte| *byte == b'\n')? + 1);
    *rest = after;
    std::str::from_utf8(line.get(1..)?).ok()?.trim_end().parse().ok()
}
