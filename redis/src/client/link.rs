//! The pair of connections to one primary. `WAITAOF` blocks its connection, so durable writes use one connection and
//! claims use the other.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use redis::{Cmd, FromRedisValue, Pipeline};
use tokio::sync::{mpsc, oneshot};

use super::check;
use super::connection::Connection;
use super::error::{CallError, Cause};
use super::pipeline::{DurabilityWait, PipelineTask};
use super::script_run::PendingCall;
use super::settings::Readable;
use super::topology::Topology;
use super::{Call, Client, Reply};
use crate::address::Endpoint;
use crate::scripts;

#[derive(Debug)]
pub(crate) struct Link {
    pub(crate) endpoint: Endpoint,
    /// The fast connection, whose calls do not wait for durability, and the durable connection, whose calls do.
    connections: [Connection; 2],
    pipelines: [mpsc::UnboundedSender<PendingCall>; 2],
    pub(super) is_durable: bool,
    pub(super) wait: DurabilityWait,
    pub(super) readable: Readable,
    is_closed: AtomicBool,
}

impl Link {
    pub(super) async fn open(
        client: &Client,
        endpoint: &Endpoint,
        topology: &Topology,
    ) -> Result<Self, CallError> {
        let open = || Connection::to_primary(&client.config, endpoint);
        let ((fast, hello), (durable, _)) = tokio::try_join!(open(), open())?;
        let (is_durable, wait, readable) = check::server(client, &fast, &hello, topology).await?;
        // If the store waits for nothing, every write is already as durable as it will get.
        let durable_before = Arc::new(AtomicU64::new(if wait.is_none() { u64::MAX } else { 0 }));
        let pipelines = [(&fast, None), (&durable, Some(wait))].map(|(connection, wait)| {
            let (sender, calls) = mpsc::unbounded_channel();
            tokio::spawn(
                PipelineTask {
                    connection: connection.clone(),
                    wait,
                    is_read_only: client.is_read_only(),
                    durable_before: Arc::clone(&durable_before),
                }
                .run(calls),
            );
            sender
        });
        let endpoint = endpoint.clone();
        let is_closed = AtomicBool::new(false);
        let link =
            Self { endpoint, connections: [fast, durable], pipelines, is_durable, wait, readable, is_closed };
        if !client.is_read_only() {
            link.load_scripts().await?;
        }
        client.local.record_connection();
        Ok(link)
    }

    pub(super) const fn fast(&self) -> &Connection {
        let [fast, _] = &self.connections;
        fast
    }

    pub(super) fn is_open(&self) -> bool {
        !self.is_closed.load(Ordering::Relaxed) && self.connections.iter().all(Connection::is_open)
    }

    /// Stops new calls from using this link. Calls in flight may still finish.
    pub(super) fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
    }

    pub(super) async fn load_scripts(&self) -> Result<(), CallError> {
        let [fast, _] = &self.connections;
        let mut commands = Pipeline::new();
        scripts::ALL.iter().for_each(|script| _ = commands.cmd("SCRIPT").arg("LOAD").arg(script.source));
        fast.query_pipeline(&commands, Duration::ZERO).await?.into_iter().try_for_each(|hash| fast.read(hash))
    }

    pub(super) async fn run(
        self: Arc<Self>,
        call: Arc<Call>,
        slot: u16,
        is_ask_redirect: bool,
    ) -> Result<Reply, CallError> {
        let [fast, durable] = &self.pipelines;
        let (response, replies) = oneshot::channel();
        // The send fails only if the runtime of the pipeline task has shut down.
        let _ = if call.is_durable { durable } else { fast }.send(PendingCall {
            call,
            slot,
            is_ask_redirect,
            response,
        });
        replies.await.unwrap_or_else(|_| {
            Err(CallError::unavailable(Cause::Disconnected, "the call to Redis was interrupted"))
        })
    }

    pub(crate) async fn command<T: FromRedisValue>(
        &self,
        command: &Cmd,
        is_ask_redirect: bool,
    ) -> Result<T, CallError> {
        let [fast, _] = &self.connections;
        let mut commands = Pipeline::new();
        if is_ask_redirect {
            commands.cmd("ASKING");
        }
        let response = fast.query_pipeline(commands.add_command(command.clone()), Duration::ZERO).await;
        fast.read(response.inspect_err(|_| self.close())?.pop().ok_or_else(CallError::unexpected_reply)?)
    }
}
