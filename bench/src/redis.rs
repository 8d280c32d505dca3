//! A Redis of a cell's own, and what people write by hand against it.

mod floor;

use std::path::Path;

use anyhow::{Context, Result};
use einmal_services::redis::{Flavour, Server};
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, Cmd, FromRedisValue, cmd};

pub use floor::Floor;

/// One with `appendfsync always`, which does not rewrite its log in mid-measurement.
///
/// # Errors
/// When there is no program, or it does not start.
pub fn start(folder: &Path) -> Result<Server> {
    let program = Flavour::Redis.program().context("no Redis: `cargo xtask bench redis` installs it")?;
    let mut server = Server::new(&program, folder, &["auto-aof-rewrite-percentage 0"])?;
    server.start()?;
    Ok(server)
}

/// One connection, into which the commands of all callers are pipelined. It sends no `WAITAOF`, which would hold up the others:
/// this server syncs before it answers. Each call fails when the server does.
#[derive(Clone, Debug)]
pub struct ByHand(MultiplexedConnection);

#[allow(clippy::missing_errors_doc, reason = "said above")]
impl ByHand {
    /// Connects.
    pub async fn connect(address: &str) -> Result<Self> {
        let settings = AsyncConnectionConfig::new().set_response_timeout(None);
        Ok(Self(redis::Client::open(address)?.get_multiplexed_async_connection_with_config(&settings).await?))
    }

    /// `SET NX`: whether the key is new.
    pub async fn claim(&self, id: &str) -> Result<bool> {
        self.ask(cmd("SET").arg(id).arg("").arg("NX").arg("EX").arg(30)).await
    }

    /// `SET`.
    pub async fn complete(&self, id: &str, result: &[u8]) -> Result<()> {
        self.ask(cmd("SET").arg(id).arg(result).arg("EX").arg(86_400)).await
    }

    /// `GET`.
    pub async fn get(&self, id: &str) -> Result<Option<Vec<u8>>> {
        self.ask(cmd("GET").arg(id)).await
    }

    /// In bytes.
    pub async fn used_memory(&self) -> Result<f64> {
        let info: String = self.ask(cmd("INFO").arg("memory")).await?;
        Ok(info.lines().find_map(|line| line.strip_prefix("used_memory:")).context("not told")?.parse()?)
    }

    async fn ask<T: FromRedisValue>(&self, command: &Cmd) -> Result<T> {
        Ok(command.query_async(&mut self.0.clone()).await?)
    }
}
