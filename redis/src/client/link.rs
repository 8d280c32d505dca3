//! The way to one server. `WAITAOF` blocks its connection, so claims have another.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use redis::{Cmd, FromRedisValue, Pipeline, cmd};
use tokio::sync::{mpsc, oneshot};

use super::check::{self, Promise};
use super::connection::Connection;
use super::lane::{Lane, Wait};
use super::map::Map;
use super::run::Waiting;
use super::settings::Readable;
use super::trouble::{Cause, Trouble};
use super::{Call, Client, Reply};
use crate::address::Place;
use crate::scripts;

#[derive(Debug)]
pub(crate) struct Link {
    pub(crate) place: Place,
    /// The quick one, and the durable one.
    connections: [Connection; 2],
    lanes: [mpsc::UnboundedSender<Waiting>; 2],
    pub(super) promise: Promise,
    pub(super) wait: Wait,
    pub(super) readable: Readable,
    is_closed: AtomicBool,
}

impl Link {
    pub(super) async fn open(client: &Client, place: &Place, map: &Map) -> Result<Self, Trouble> {
        let open = async || {
            let (connection, hello) = Connection::open(&client.config, place).await?;
            if client.config.address.database > 0 {
                let wrong = |trouble: Trouble| match trouble.cause {
                    Cause::Other => Trouble::misuse(format!(
                        "Redis at {place} does not have the database of the address: by default it has 0 to 15, in a Cluster only 0"
                    )),
                    _ => trouble,
                };
                connection
                    .ask::<()>(cmd("SELECT").arg(client.config.address.database))
                    .await
                    .map_err(wrong)?;
            }
            Ok((connection, hello))
        };
        let ((quick, hello), (durable, _)) = tokio::try_join!(open(), open())?;
        let (promise, wait, readable) = check::server(client, &quick, &hello, map).await?;
        // Where nothing is waited for, all is as durable as it gets.
        let vouched = Arc::new(AtomicU64::new(if wait.is_none() { u64::MAX } else { 0 }));
        let lanes = [(&quick, None), (&durable, Some(wait))].map(|(connection, wait)| {
            let (sender, calls) = mpsc::unbounded_channel();
            tokio::spawn(
                Lane { connection: connection.clone(), wait, vouched: Arc::clone(&vouched) }.run(calls),
            );
            sender
        });
        let (place, is_closed) = (place.clone(), AtomicBool::new(false));
        let link = Self { place, connections: [quick, durable], lanes, promise, wait, readable, is_closed };
        link.load_scripts().await?;
        Ok(link)
    }

    pub(super) const fn quick(&self) -> &Connection {
        let [quick, _] = &self.connections;
        quick
    }

    pub(super) fn is_open(&self) -> bool {
        !self.is_closed.load(Ordering::Relaxed) && self.connections.iter().all(Connection::is_open)
    }

    /// No new call comes this way. Those under way may end.
    pub(super) fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
    }

    pub(super) async fn load_scripts(&self) -> Result<(), Trouble> {
        let ([quick, _], mut commands) = (&self.connections, Pipeline::new());
        scripts::ALL.iter().for_each(|script| _ = commands.cmd("SCRIPT").arg("LOAD").arg(script.source));
        quick.ask_all(&commands, Duration::ZERO).await?.into_iter().try_for_each(|hash| quick.read(hash))
    }

    pub(super) async fn run(
        self: Arc<Self>,
        call: Arc<Call>,
        slot: u16,
        is_asked: bool,
    ) -> Result<Reply, Trouble> {
        let ([quick, durable], (answer, answered)) = (&self.lanes, oneshot::channel());
        // Its lane is gone only with the runtime that it was on.
        let _ = if call.is_durable { durable } else { quick }.send(Waiting { call, slot, is_asked, answer });
        answered
            .await
            .unwrap_or_else(|_| Err(Trouble::unavailable(Cause::Broken, "the call of Redis was cut off")))
    }

    pub(crate) async fn command<T: FromRedisValue>(
        &self,
        command: &Cmd,
        is_asked: bool,
    ) -> Result<T, Trouble> {
        let ([quick, _], mut commands) = (&self.connections, Pipeline::new());
        if is_asked {
            commands.cmd("ASKING");
        }
        let answer = quick.ask_all(commands.add_command(command.clone()), Duration::ZERO).await;
        quick.read(answer.inspect_err(|_| self.close())?.pop().ok_or_else(Trouble::odd)?)
    }
}
