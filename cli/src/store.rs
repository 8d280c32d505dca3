//! Reaches the store that was named. It never makes or migrates one.

mod address;
mod directory;
#[cfg(feature = "postgres")]
mod postgres;
#[cfg(feature = "redis")]
mod redis;

use anyhow::{Result, bail};
use einmal::operator::Operator;

use self::address::Address;
pub(crate) use self::address::may_contain_password;
pub(crate) use self::directory::has_store;
use crate::args::GlobalArgs;

/// For how long a command stays.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OpenMode {
    /// An embedded store that no worker has open is opened here, until [`Store::close`].
    Short,
    /// A worker must be able to start meanwhile: an embedded store is reached only by its socket, and a worker is waited for.
    LongRunning,
}

/// A store that is open.
pub(crate) struct Store {
    pub(crate) operator: Operator,
    /// Without a password, and safe for a terminal.
    pub(crate) name: String,
    close_files: Option<directory::CloseFuture>,
}

pub(crate) async fn open(global: &GlobalArgs, mode: OpenMode) -> Result<Store> {
    match Address::resolve(global)? {
        Address::Directory(_) if global.schema.is_some() || global.prefix.is_some() => {
            bail!("--schema and --prefix are not for a store in a directory")
        }
        Address::Directory(path) => Box::pin(directory::open(path, global.engine(path), mode)).await,
        #[cfg(feature = "postgres")]
        Address::Postgres(address) => Box::pin(postgres::open(address, global)).await,
        #[cfg(feature = "redis")]
        Address::Redis(address) => Box::pin(redis::open(address, global)).await,
    }
}

/// Opens the store, has `work` done, and closes it, also when that failed.
pub(crate) async fn with_store<T>(global: &GlobalArgs, work: impl AsyncFnOnce(&mut Store) -> Result<T>) -> Result<T> {
    let mut store = open(global, OpenMode::Short).await?;
    let result = work(&mut store).await;
    let closed = store.close().await;
    result.and_then(|result| closed.map(|()| result))
}

impl Store {
    fn new(store: impl einmal::DedupStore, name: &str) -> Self {
        Self { operator: Operator::new(store), name: crate::text::sanitize(name), close_files: None }
    }

    /// Whether this process has the store's files open, so that no worker runs or can start.
    pub(crate) const fn holds_files(&self) -> bool {
        self.close_files.is_some()
    }

    /// Lets go of the files, if it holds any.
    pub(crate) async fn close(&mut self) -> Result<()> {
        if let Some(closing) = self.close_files.take() {
            closing.await?;
        }
        Ok(())
    }

    /// Asks. A person can take long, so the directory is left to a worker meanwhile.
    pub(crate) async fn confirm(
        &mut self,
        global: &GlobalArgs,
        confirmation: &crate::confirm::ConfirmArgs,
        question: &str,
    ) -> Result<bool> {
        let releases_files = self.holds_files() && !confirmation.yes;
        if releases_files {
            self.close().await?;
        }
        let is_confirmed = confirmation.confirm(question)?;
        if releases_files && is_confirmed {
            *self = open(global, OpenMode::Short).await?;
        }
        Ok(is_confirmed)
    }
}
