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
pub(crate) use self::address::may_hold_password;
pub(crate) use self::directory::has_store;
use crate::args::Global;

/// For how long a command stays.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stay {
    /// An embedded store that no worker has open is opened here, until [`Store::close`].
    Briefly,
    /// A worker must be able to start meanwhile: an embedded store is reached only by its socket, and a worker is waited for.
    Long,
}

/// A store that is open.
pub(crate) struct Store {
    pub(crate) operator: Operator,
    /// Without a password, and safe for a terminal.
    pub(crate) name: String,
    held: Option<directory::Closing>,
}

pub(crate) async fn open(global: &Global, stay: Stay) -> Result<Store> {
    match Address::of(global)? {
        Address::Directory(_) if global.schema.is_some() || global.prefix.is_some() => {
            bail!("--schema and --prefix are not for a store in a directory")
        }
        Address::Directory(path) => Box::pin(directory::open(path, global.engine(path), stay)).await,
        #[cfg(feature = "postgres")]
        Address::Postgres(address) => Box::pin(postgres::open(address, global)).await,
        #[cfg(feature = "redis")]
        Address::Redis(address) => Box::pin(redis::open(address, global)).await,
    }
}

/// Opens the store, has `work` done, and closes it, also when that failed.
pub(crate) async fn with<T>(global: &Global, work: impl AsyncFnOnce(&mut Store) -> Result<T>) -> Result<T> {
    let mut store = open(global, Stay::Briefly).await?;
    let done = work(&mut store).await;
    let closed = store.close().await;
    done.and_then(|done| closed.map(|()| done))
}

impl Store {
    fn new(store: impl einmal::DedupStore, name: &str) -> Self {
        Self { operator: Operator::new(store), name: crate::text::safe(name), held: None }
    }

    /// Whether this process has the store's files open, so that no worker runs or can start.
    pub(crate) const fn is_held(&self) -> bool {
        self.held.is_some()
    }

    /// Lets go of the files, if it holds any.
    pub(crate) async fn close(&mut self) -> Result<()> {
        if let Some(closing) = self.held.take() {
            closing.await?;
        }
        Ok(())
    }

    /// Asks. A person can take long, so the directory is left to a worker meanwhile.
    pub(crate) async fn ask(
        &mut self,
        global: &Global,
        consent: &crate::ask::Consent,
        question: &str,
    ) -> Result<bool> {
        let lets_go = self.is_held() && !consent.yes;
        if lets_go {
            self.close().await?;
        }
        let is_yes = consent.ask(question)?;
        if lets_go && is_yes {
            *self = open(global, Stay::Briefly).await?;
        }
        Ok(is_yes)
    }
}
