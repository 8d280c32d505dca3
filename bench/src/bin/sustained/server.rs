//! The dedicated server of a store that is not embedded.

use std::path::Path;

use anyhow::{Context, Result};
use einmal_bench::postgres;
use einmal_services::redis::{self, Flavour};

use crate::Subject;

pub(crate) enum Server {
    Postgres(postgres::Server),
    Redis(redis::Server),
}

impl Server {
    /// Redis writes to `run_dir`. PostgreSQL can run as another user, so it gets its own directory in `parent_dir`.
    pub(crate) fn start(subject: Subject, parent_dir: &Path, run_dir: &Path) -> Result<Option<Self>> {
        Ok(match subject {
            Subject::Postgres => Some(Self::Postgres(postgres::Server::start(parent_dir)?)),
            Subject::Redis => {
                let program =
                    Flavour::Redis.program().context("Redis is not installed: set EINMAL_REDIS_SERVER")?;
                let mut server = redis::Server::new(&program, run_dir, &[])?;
                server.start()?;
                Some(Self::Redis(server))
            }
            Subject::Fjall | Subject::Sled => None,
        })
    }

    pub(crate) fn address(&self) -> String {
        match self {
            Self::Postgres(server) => server.address(),
            Self::Redis(server) => server.address(),
        }
    }

    pub(crate) fn pid(&self) -> Result<u32> {
        match self {
            Self::Postgres(server) => server.pid(),
            Self::Redis(server) => server.pid().context("Redis is not running"),
        }
    }

    pub(crate) fn crash_and_restart(&mut self) -> Result<()> {
        match self {
            Self::Postgres(server) => server.crash_and_restart(),
            Self::Redis(server) => Ok(server.start()?),
        }
    }
}
