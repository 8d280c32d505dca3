//! Opens the store that the command line names, on any backend. It never creates or migrates a store.

mod address;
mod connection;
mod directory;
mod directory_check;
#[cfg(feature = "postgres")]
mod postgres;
#[cfg(feature = "redis")]
mod redis;
mod unchanged;

use std::path::Path;

use anyhow::{Result, bail};
use einmal::operator::Operator;

use self::address::Address;
pub(crate) use self::address::{embedded_directory, is_given, may_contain_password};
pub(crate) use self::connection::ConnectionArgs;
use self::connection::{Backend, check_flags};
pub(crate) use self::directory::has_store;
pub(crate) use self::unchanged::read_unchanged;
use crate::args::GlobalArgs;

/// How to open an embedded store, which depends on how long the command runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OpenMode {
    /// If no worker has the store open, this process opens its files until [`Store::close`].
    Short,
    /// Connects only through a worker's socket, and waits for a worker if necessary. The files stay unlocked, so that
    /// a worker can start while the command runs.
    LongRunning,
}

/// An open store.
pub(crate) struct Store {
    pub(crate) operator: Operator,
    /// The store's name for messages. It contains no password, and is safe to print to a terminal.
    pub(crate) name: String,
    /// The directory of an embedded store.
    pub(crate) directory: Option<&'static Path>,
    /// Why the user can't change the store, if that is so.
    read_only_reason: Option<String>,
    /// The embedded store, while this process has opened its files directly.
    pub(crate) files: Option<Box<dyn einmal::DedupStore>>,
    /// Closes the embedded store, if this process has opened its files directly.
    close_files: Option<directory::CloseFuture>,
}

pub(crate) async fn open(global: &GlobalArgs, mode: OpenMode) -> Result<Store> {
    match Address::resolve(global)? {
        Address::Directory(path) => {
            check_flags(global, Backend::Embedded)?;
            let store = Box::pin(directory::open(path, global.engine(path), mode)).await?;
            Ok(Store { directory: Some(path.as_path()), ..store })
        }
        #[cfg(feature = "postgres")]
        Address::Postgres(address) => Box::pin(postgres::open(address, global)).await,
        #[cfg(feature = "redis")]
        Address::Redis(address) => Box::pin(redis::open(address, global)).await,
    }
}

/// Makes the checks of a starting worker, without creating or changing the store.
pub(crate) async fn check(global: &GlobalArgs) -> Result<crate::doctor::Checked> {
    match Address::resolve(global)? {
        Address::Directory(path) => {
            check_flags(global, Backend::Embedded)?;
            directory_check::check(path, global.engine(path)).await
        }
        #[cfg(feature = "postgres")]
        Address::Postgres(address) => Box::pin(postgres::check(address, global)).await,
        #[cfg(feature = "redis")]
        Address::Redis(address) => Box::pin(redis::check(address, global)).await,
    }
}

/// Opens the store, runs `work`, and closes the store even if `work` failed.
pub(crate) async fn with_store<T>(
    global: &GlobalArgs,
    work: impl AsyncFnOnce(&mut Store) -> Result<T>,
) -> Result<T> {
    let mut store = open(global, OpenMode::Short).await?;
    let result = work(&mut store).await;
    let closed = store.close().await;
    result.and_then(|result| closed.map(|()| result))
}

impl Store {
    fn new(store: impl einmal::DedupStore, name: &str) -> Self {
        let operator = Operator::new(store).with_progress(crate::progress::report);
        Self {
            operator: einmal::__private::with_warnings(operator, crate::output::warn),
            name: crate::text::sanitize(name),
            directory: None,
            read_only_reason: None,
            files: None,
            close_files: None,
        }
    }

    #[cfg_attr(not(feature = "serve"), allow(dead_code, reason = "other commands use `require_write`"))]
    pub(crate) const fn is_read_only(&self) -> bool {
        self.read_only_reason.is_some()
    }

    /// Fails if the user may only read. `action` is the subject of the error's sentence.
    pub(crate) fn require_write(&self, action: &str) -> Result<()> {
        match &self.read_only_reason {
            Some(reason) => {
                bail!(
                    "nothing was changed: {action} needs write access, but the store is read-only, because {reason}"
                )
            }
            None => Ok(()),
        }
    }

    /// Returns whether this process has the store's files open. In that case, no worker is running or can start.
    pub(crate) const fn holds_files(&self) -> bool {
        self.close_files.is_some()
    }

    /// Closes the store's files if this process has them open.
    pub(crate) async fn close(&mut self) -> Result<()> {
        if let Some(closing) = self.close_files.take() {
            closing.await?;
        }
        Ok(())
    }

    /// Asks for confirmation. A person can take a long time to reply, so the store's files are closed during the
    /// prompt to let a worker start.
    pub(crate) async fn confirm(
        &mut self,
        global: &GlobalArgs,
        confirmation: &crate::confirm::ConfirmArgs,
        question: &str,
    ) -> Result<bool> {
        self.require_write("this command")?;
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
