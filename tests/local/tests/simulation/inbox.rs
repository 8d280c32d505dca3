//! The runs in which the store is an inbox: their variants, the network to the database, and the crashes of its server.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use einmal::{
    Answers, BatchTxHandler, Context, Failure, InboxMode, Reply, StoreError, StoreErrorKind, TxHandler,
};
use tokio::time::sleep;

use crate::database::{Client, Network, Tx, connection_lost, is_commit};
use crate::process::App;
use crate::world::{SECOND, World};
use crate::{FAULT_PHASE, control};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Style {
    Single,
    Shared,
    Batch,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Inbox {
    pub(crate) mode: InboxMode,
    pub(crate) style: Style,
    /// Whether the shared transactions are behind a router.
    pub(crate) is_routed: bool,
}

impl Inbox {
    /// This many consecutive seeds cover every mode with every style.
    pub(crate) const VARIANTS: u64 = 12;

    pub(crate) const fn from_seed(seed: u64) -> Self {
        // The defaults get more seeds.
        let modes = [InboxMode::ClaimFirst, InboxMode::SingleWrite, InboxMode::SingleWrite];
        let styles = [Style::Single, Style::Shared, Style::Single, Style::Batch];
        Self {
            mode: modes[(seed % 3) as usize],
            style: styles[(seed % 4) as usize],
            is_routed: seed % 8 == 1,
        }
    }
}

/// Most runs are short, because a slow one suspends provisional claims.
pub(crate) fn run_time(world: &World, is_slow: bool) -> Duration {
    world.millis(match is_slow {
        true if world.chance(2) => 1000..25_000,
        true => 100..1200,
        false => 0..30,
    })
}

/// Delays a fault until a handler runs, because it would rarely hit these short runs by chance.
pub(crate) async fn wait_for_handler(world: &Arc<World>) {
    let is_idle = || world.live_processes().iter().all(|process| process.state().running_handlers == 0);
    while is_idle() && world.now() < FAULT_PHASE {
        sleep(SECOND / 10).await;
    }
}

impl App {
    async fn transmit(&self, is_write: bool) -> Result<(), StoreError> {
        let Self { world, process } = self;
        sleep(world.millis(0..5)).await;
        if world.now() < FAULT_PHASE && world.pick(0..1000) < 2 {
            world.log(format_args!("the database crashes"));
            world.database.crash();
        }
        if process.has_lossy_network() && world.chance(2) {
            std::future::pending::<()>().await;
        }
        let is_lost =
            world.now() < FAULT_PHASE && world.chance(if process.has_lossy_network() { 15 } else { 1 });
        if is_lost || self.is_disconnected() || (is_write && process.state().writes_down > 0) {
            return Err(connection_lost());
        }
        Ok(())
    }

    fn is_disconnected(&self) -> bool {
        self.process.is_dead() || self.process.state().store_down > 0
    }
}

#[async_trait]
impl Network for App {
    async fn request(&self, call: &str) -> Result<(), StoreError> {
        if call.starts_with("look_up") {
            control::check_not_paused(&self.world, &self.process, "claims a message");
        }
        self.transmit(call.starts_with("write") || is_commit(call)).await?;
        if is_commit(call) && self.world.outages().commits_refused > 0 {
            return Err(StoreError::new(StoreErrorKind::Misuse, "a deferred trigger failed"));
        }
        Ok(())
    }

    async fn response(&self, call: &str) -> Result<(), StoreError> {
        self.world.log(format_args!("{} calls {call}", self.process));
        // Waiting for another process or for a backoff is correct, so a claim counts as progress.
        if call.starts_with("claim") {
            self.process.made_progress(&self.world);
        }
        self.transmit(false).await
    }

    fn rollback_time(&self) -> Duration {
        if self.is_disconnected() { self.world.scenario.lease } else { self.world.millis(0..5) }
    }
}

#[async_trait]
impl BatchTxHandler<Client> for App {
    async fn handle(&self, batch: Vec<Context>, tx: &mut Tx) -> Result<Answers, Failure> {
        tx.rows.extend(batch.iter().map(|context| self.message_id(context).to_string()));
        if self.world.chance(2) {
            return Err(StoreError::conflict("a serialization failure").into());
        }
        self.clone().handle_batch(batch).await
    }
}

#[async_trait]
impl TxHandler<Client> for App {
    async fn handle(&self, context: Context, tx: &mut Tx) -> Result<Reply, Failure> {
        BatchTxHandler::handle(self, vec![context], tx).await?.remove(0)
    }
}
