//! Tests of Sentinels that disagree or disappear. The Sentinels are imitations, so that a test decides what each knows.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use einmal::DedupStore;
use einmal_redis::{RedisConfig, RedisStore};
use einmal_services::redis::Flavour;
use einmal_services::wait::until_async;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::common::{Node, key};
use crate::helpers::{WAIT_TIMEOUT, claim_and_complete, connect, skip_time};
use crate::proxy::parse_command;

#[derive(Default)]
struct State {
    /// The primary's port, and its epoch.
    primary: (u16, u64),
    /// Replaces `primary` between the two queries of the next poll.
    promotion: Option<(u16, u64)>,
    peer: Option<u16>,
    is_failing_over: bool,
    is_down: bool,
    fails_once: bool,
    /// How often it has named the primary or closed a connection.
    polls: usize,
}

fn array(words: &str) -> String {
    let command = redis::Cmd::new().arg(words.split(' ').collect::<Vec<_>>()).get_packed_command();
    String::from_utf8(command).unwrap()
}

impl State {
    fn reply(&mut self, words: &[&[u8]]) -> Option<String> {
        let (port, epoch) = self.primary;
        Some(match words {
            _ if self.is_down => {
                self.polls += 1;
                return None;
            }
            [b"HELLO", ..] => array("mode sentinel"),
            [_, b"MASTER", _] if std::mem::take(&mut self.fails_once) => "-ERR internal error\r\n".to_owned(),
            [_, b"MASTER", _] => {
                let state = if self.is_failing_over { "wait_promotion" } else { "none" };
                if let Some(primary) = self.promotion.take() {
                    (self.primary, self.is_failing_over) = (primary, false);
                }
                array(&format!("config-epoch {epoch} failover-state {state}"))
            }
            [_, b"SENTINELS", _] => match self.peer {
                Some(peer) => format!("*1\r\n{}", array(&format!("flags sentinel ip 127.0.0.1 port {peer}"))),
                None => "*0\r\n".to_owned(),
            },
            [_, b"GET-MASTER-ADDR-BY-NAME", _] => {
                self.polls += 1;
                array(&format!("127.0.0.1 {port}"))
            }
            _ => "-ERR unknown command\r\n".to_owned(),
        })
    }
}

#[derive(Clone)]
struct Sentinel {
    port: u16,
    state: Arc<Mutex<State>>,
}

impl Sentinel {
    async fn start(state: State) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let this = Self { port: listener.local_addr().unwrap().port(), state: Arc::new(state.into()) };
        let server = this.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(server.clone().serve(stream));
            }
        });
        this
    }

    async fn serve(self, mut stream: TcpStream) -> Option<()> {
        let mut buffer = Vec::new();
        while stream.read_buf(&mut buffer).await.ok()? > 0 {
            while let Some((words, len)) = parse_command(&buffer) {
                let reply = self.state().reply(&words)?;
                stream.write_all(reply.as_bytes()).await.ok()?;
                buffer.drain(..len);
            }
        }
        None
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// Waits until the store knows the current state. One report can take two polls.
    async fn until_polled(&self) {
        let polls = self.state().polls + 3;
        until_async("the store to poll", WAIT_TIMEOUT, async || self.state().polls >= polls).await;
    }

    async fn set(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.state());
        self.until_polled().await;
    }
}

/// A store whose two Sentinels name the old primary at epoch 5.
struct Setup {
    store: RedisStore,
    listed: Sentinel,
    unlisted: Sentinel,
    new_port: u16,
}

impl Setup {
    fn run(test: impl AsyncFn(&Self)) {
        let Some(program) = Flavour::Redis.program_or_skip() else { return };
        // Each wait has its own deadline, because skipped time would use up one for the whole test.
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
            let [old, new] = [(); 2].map(|()| Node::start(&program, &[]));
            claim_and_complete(&new.store().await, "new").await;
            let marker: Vec<u8> = new.query("GET {einmal}:mark").await;
            old.run::<()>(redis::cmd("SET").arg("{einmal}:mark").arg(marker)).await;
            let state = |peer| State { primary: (old.server.port, 5), peer, ..State::default() };
            let unlisted = Sentinel::start(state(None)).await;
            let listed = Sentinel::start(state(Some(unlisted.port))).await;
            let config = RedisConfig::builder(format!("redis://127.0.0.1:{}?master=mine", listed.port));
            let store = connect(config.timeout(Duration::from_secs(60))).await.unwrap();
            test(&Self { store, listed, unlisted, new_port: new.server.port }).await;
        });
    }

    async fn is_on_new(&self) -> bool {
        self.store.get(&key("new")).await.unwrap().is_some()
    }

    /// Returns whether a call is still waiting after several polls.
    async fn is_held(&self) -> bool {
        tokio::select! {
            _ = self.is_on_new() => false,
            () = self.listed.until_polled() => true,
        }
    }

    /// Asserts that a call returns in fewer polls than the limit of a hold would take.
    async fn assert_resumes(&self, is_on_new: bool) {
        let polls = self.listed.state().polls;
        assert_eq!(self.is_on_new().await, is_on_new);
        assert!(self.listed.state().polls < polls + 40);
    }

    async fn lose_leader_during_failover(&self) {
        self.unlisted.set(|state| state.is_failing_over = true).await;
        self.unlisted.set(|state| state.is_down = true).await;
        assert!(self.is_held().await);
    }
}

#[test]
fn lagging_sentinel_does_not_move_the_store_back() {
    Setup::run(async |setup| {
        setup.unlisted.set(|state| state.primary = (setup.new_port, 6)).await;
        assert!(setup.is_on_new().await);
        setup.unlisted.set(|state| state.is_down = true).await;
        assert!(setup.is_on_new().await);
    });
}

#[test]
fn failover_of_rebuilt_sentinels_is_followed_at_once() {
    Setup::run(async |setup| {
        setup.unlisted.state().is_down = true;
        setup.listed.set(|state| state.primary.1 = 0).await;
        setup.listed.set(|state| state.primary = (setup.new_port, 1)).await;
        assert!(setup.is_on_new().await);
    });
}

#[test]
fn rebuilt_sentinels_with_another_primary_are_followed_after_a_delay() {
    Setup::run(async |setup| {
        setup.unlisted.state().is_down = true;
        setup.listed.set(|state| state.primary = (setup.new_port, 0)).await;
        assert!(!setup.is_on_new().await);
        skip_time(30).await;
        setup.listed.until_polled().await;
        assert!(setup.is_on_new().await);
    });
}

#[test]
fn unlisted_sentinel_needs_a_higher_epoch_and_loses_a_tie() {
    Setup::run(async |setup| {
        setup.unlisted.set(|state| state.primary.0 = setup.new_port).await;
        setup.listed.set(|state| state.is_down = true).await;
        assert!(!setup.is_on_new().await);
        setup.unlisted.set(|state| state.primary.1 = 6).await;
        assert!(setup.is_on_new().await);
        setup.listed.set(|state| (state.is_down, state.primary.1) = (false, 6)).await;
        assert!(!setup.is_on_new().await);
    });
}

#[test]
fn calls_wait_for_a_lost_leader_until_it_reports_again() {
    Setup::run(async |setup| {
        setup.lose_leader_during_failover().await;
        setup.unlisted.set(|state| (state.is_down, state.is_failing_over) = (false, false)).await;
        setup.assert_resumes(false).await;
    });
}

#[test]
fn calls_wait_for_a_lost_leader_until_a_higher_epoch_arrives() {
    Setup::run(async |setup| {
        setup.lose_leader_during_failover().await;
        setup.listed.state().primary = (setup.new_port, 6);
        setup.assert_resumes(true).await;
    });
}

#[test]
fn calls_wait_for_a_lost_leader_for_a_limited_time() {
    Setup::run(async |setup| {
        setup.lose_leader_during_failover().await;
        skip_time(30).await;
        setup.assert_resumes(false).await;
    });
}

#[test]
fn promotion_in_the_middle_of_a_poll_releases_no_call_to_the_old_primary() {
    Setup::run(async |setup| {
        setup.unlisted.set(|state| state.is_failing_over = true).await;
        setup.unlisted.state().promotion = Some((setup.new_port, 6));
        setup.assert_resumes(true).await;
    });
}

#[test]
fn temporary_error_of_a_sentinel_does_not_hide_its_failovers() {
    Setup::run(async |setup| {
        setup.listed.set(|state| (state.fails_once, state.is_failing_over) = (true, true)).await;
        assert!(setup.is_held().await);
    });
}
