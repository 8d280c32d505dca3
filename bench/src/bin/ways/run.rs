//! The databases, and what one measurement needs: new tables, its messages, and a way to wait for their effects.

use std::collections::BTreeSet;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use einmal_bench::network::Network;
use einmal_bench::now;
use einmal_bench::postgres::Server;
use einmal_services::postgres::drop_schema_sql;
use einmal_services::{Service, mariadb, which};
use futures_util::future::try_join_all;
use sqlx::PgPool;
use sqlx::postgres::PgPoolOptions;
use tokio::runtime::Runtime;
use tokio::time::sleep;

use crate::effects::{self, Effect};
use crate::input::{Input, Message};
use crate::way::Way;
use crate::{Args, CONCURRENCY, hand_written};

pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    Einmal,
    HandWritten,
}

/// A database server, and its URL behind the proxy.
pub(crate) struct Proxied<S> {
    pub(crate) server: S,
    pub(crate) url: String,
}

pub(crate) struct Servers {
    postgres: Proxied<Server>,
    pub(crate) mariadb: Option<Proxied<mariadb::Server>>,
}

impl Servers {
    pub(crate) fn start(args: &Args) -> Result<Self> {
        let network = Network::new(Duration::from_micros(args.network_delay));
        let server = Server::start(&args.dir)?;
        println!("{}", Runtime::new()?.block_on(server.describe())?);
        let postgres = Proxied { url: network.proxy(server.address())?, server };
        let mariadb = args.ways.contains(&Way::Steps).then(|| start_mariadb(args, &network));
        // Without MariaDB, only the rows of the steps fail.
        let mariadb = mariadb.and_then(|started| started.inspect_err(|error| eprintln!("{error:#}")).ok());
        Ok(Self { postgres, mariadb })
    }
}

fn start_mariadb(args: &Args, network: &Arc<Network>) -> Result<Proxied<mariadb::Server>> {
    let program = which("mariadbd").context("MariaDB is not installed: run `cargo xtask setup`")?;
    let server = mariadb::Server::start_in(&program, tempfile::tempdir_in(&args.dir)?)?;
    Ok(Proxied { url: network.proxy(server.address())?, server })
}

/// Returns the address of a shared broker.
pub(crate) fn address(broker: Service) -> Result<String> {
    broker
        .address()
        .with_context(|| format!("{} is not set: run `cargo xtask bench ways`", broker.variable()))
}

/// Returns a name for a queue on a shared broker.
pub(crate) fn unique_name() -> String {
    format!("einmal-bench-{:016x}", rand::random::<u64>())
}

pub(crate) struct Run<'a> {
    pub(crate) servers: &'a Servers,
    pub(crate) side: Side,
    pub(crate) input: Input,
    pub(crate) messages: Vec<Message>,
    /// The sorted numbers of the payments, without duplicates.
    pub(crate) expected: Vec<u32>,
    /// The pool of the measured program, behind the proxy.
    pub(crate) pool: PgPool,
    /// A pool without the delay, for preparing and checking.
    pub(crate) direct: PgPool,
    time_limit: Duration,
}

impl<'a> Run<'a> {
    pub(crate) async fn prepare(
        servers: &'a Servers,
        side: Side,
        input: Input,
        count: u32,
        time_limit: Duration,
    ) -> Result<Self> {
        let Proxied { server, url } = &servers.postgres;
        let client = server.client().await?;
        client.batch_execute(effects::TABLES).await?;
        match side {
            Side::HandWritten => client.batch_execute(hand_written::TABLES).await?,
            Side::Einmal => {
                client.batch_execute(&drop_schema_sql("einmal")).await?;
                // Creating Einmal's tables is quicker without the delay.
                Box::pin(server.store()).await?;
            }
        }
        // The connections are opened now, so that this is not measured.
        let pool = Box::pin(PgPoolOptions::new().min_connections(CONCURRENCY).connect(url)).await?;
        let direct = PgPool::connect_lazy(&server.address())?;
        let messages = input.messages(count)?;
        let expected =
            Vec::from_iter(BTreeSet::from_iter(messages.iter().map(|message| message.payment.number)));
        Ok(Self { servers, side, input, messages, expected, pool, direct, time_limit })
    }

    /// Returns whether the messages of a key must keep their order. In the other inputs, no two have the same key.
    pub(crate) fn is_ordered(&self) -> bool {
        self.input == Input::HotKeys
    }

    /// Passes all messages to `send` from concurrent senders. The messages of a key have one sender.
    pub(crate) async fn send_all(&self, send: impl AsyncFn(&Message) -> Result<()>) -> Result<()> {
        let send = &send;
        let sender = |index: u32| async move {
            for message in
                self.messages.iter().filter(|message| message.payment.account % CONCURRENCY == index)
            {
                send(message).await?;
            }
            anyhow::Ok(())
        };
        try_join_all((0..CONCURRENCY).map(sender)).await.map(drop)
    }

    /// Runs `program` until PostgreSQL has all effects, checks them, and returns their rate.
    pub(crate) async fn measure(&self, program: impl Future<Output = Result<()>>) -> Result<f64> {
        let booked =
            self.wait_for_effects(Box::pin(program), async || effects::read(&self.direct).await).await?;
        effects::check_order(&booked, self.input)?;
        effects::rate(&booked, &booked)
    }

    /// Runs `program` until `read` returns all effects, and checks that each has happened once.
    pub(crate) async fn wait_for_effects(
        &self,
        program: impl Future<Output = Result<()>>,
        read: impl AsyncFn() -> Result<Vec<Effect>>,
    ) -> Result<Vec<Effect>> {
        let program = async {
            program.await?;
            pending::<Result<Vec<Effect>>>().await
        };
        let watch = async {
            let (began, expected, mut count) = (now(), self.expected.len(), 0);
            while count < expected {
                ensure!(
                    began.elapsed() < self.time_limit,
                    "the time limit passed after {count} of {expected} effects"
                );
                sleep(POLL_INTERVAL).await;
                count = read().await?.len();
            }
            // A duplicate that is still in flight gets the time to have a second effect.
            sleep(POLL_INTERVAL / 2).await;
            read().await
        };
        let found = tokio::select! {
            failed = Box::pin(program) => failed?,
            found = Box::pin(watch) => found?,
        };
        effects::check_once(&found, &self.expected)?;
        Ok(found)
    }
}
