//! The settings of an [`EmbeddedStore`](super::EmbeddedStore), and the builder that validates them.

use std::fmt;
use std::marker::PhantomData;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use super::engine::Engine;
use super::format::StoreFormat;
use crate::clock::{Clock, SystemClock};
use crate::error::{InvalidSetting, StoreError, StoreErrorKind, within};

/// The default for `max_value`. It matches the largest response that the HTTP layer stores by default.
const DEFAULT_MAX_VALUE: usize = 256 * 1024;
/// The highest value that `max_value` can be set to.
const MAX_VALUE_LIMIT: usize = 1 << 20;

/// Which failures a confirmed write survives.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Durability {
    /// Writes survive a process crash and a power loss, because they are synced to disk before the call returns.
    ///
    /// If a write to the disk fails, the store refuses all further calls. A worker stops at its next
    /// write, except in [`Observe` and `Off`](crate::Mode). sled may print a panic as it closes, which Einmal
    /// catches.
    #[default]
    Fsync,
    /// Writes survive only a process crash. **A power loss silently discards the latest confirmed writes, and can
    /// leave a store that does not open.** In a test with 32 power losses under load, 2 % of the confirmed writes
    /// were lost, and the store opened every time. Use this only for data that can be recreated.
    Flush,
}

/// A stage in writing a batch to disk. See [`EmbeddedConfigBuilder::probe`].
///
/// In the names of the variants, "flush" is the write to the log file, and "move" is the later copy from the log into
/// the database.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WritePoint {
    /// The batch is only in memory.
    BeforeFlush,
    /// The batch has been passed to the operating system.
    AfterFlush,
    /// The batch has been synced, but no caller has been notified.
    AfterSync,
    /// The background thread is about to copy confirmed batches from the log into the database.
    Moving,
    /// The background thread has copied the batches into the database, but the log file is not free for reuse yet.
    Moved,
}

/// The optional test hook that [`EmbeddedConfigBuilder::probe`] installs.
#[derive(Clone, Default)]
pub(crate) struct Probe(Option<Arc<dyn Fn(WritePoint) + Send + Sync>>);

impl Probe {
    pub(crate) fn call_at(&self, point: WritePoint) {
        if let Some(probe) = &self.0 {
            probe(point);
        }
    }
}

impl fmt::Debug for Probe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_some() { "Probe" } else { "None" })
    }
}

/// The settings that do not depend on the database engine.
#[derive(Clone, Debug)]
pub struct BaseConfig {
    pub(crate) path: PathBuf,
    pub(crate) durability: Durability,
    pub(crate) commit_interval: Duration,
    /// The format of a store that is created when it is opened. Only tests change it.
    pub(crate) new_format: StoreFormat,
    pub(crate) cache_bytes: u64,
    pub(crate) log_bytes: u64,
    pub(crate) max_keys: usize,
    pub(crate) max_keys_per_scope: usize,
    pub(crate) max_bytes: u64,
    pub(crate) watch_free_space: bool,
    pub(crate) count_downtime: bool,
    pub(crate) max_value: usize,
    #[cfg_attr(not(unix), allow(dead_code, reason = "only Unix has the socket"))]
    pub(crate) socket: bool,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) probe: Probe,
}

impl BaseConfig {
    /// Creates an error whose message starts with the store's path.
    pub(crate) fn error(&self, kind: StoreErrorKind, detail: &str) -> StoreError {
        StoreError::new(kind, format!("the store {}: {detail}", self.path.display()))
    }
}

/// The settings of an [`EmbeddedStore`](super::EmbeddedStore).
#[derive(Clone, Debug)]
pub struct EmbeddedConfig<E: Engine> {
    pub(crate) base: BaseConfig,
    engine: PhantomData<E>,
}

impl<E: Engine> EmbeddedConfig<E> {
    /// Returns a builder for a store in the directory `path`, which is created if it does not exist. The directory
    /// must not contain other files, and only one process at a time can have it open.
    pub fn builder(path: impl AsRef<Path>) -> EmbeddedConfigBuilder<E> {
        EmbeddedConfigBuilder {
            config: Self {
                base: BaseConfig {
                    path: path.as_ref().to_owned(),
                    durability: Durability::default(),
                    commit_interval: Duration::ZERO,
                    new_format: StoreFormat::Compact,
                    cache_bytes: 64 << 20,
                    log_bytes: E::LOG_BYTES,
                    max_keys: usize::MAX,
                    max_keys_per_scope: usize::MAX,
                    max_bytes: 16 << 30,
                    watch_free_space: true,
                    count_downtime: false,
                    max_value: DEFAULT_MAX_VALUE,
                    socket: true,
                    clock: Arc::new(SystemClock),
                    probe: Probe::default(),
                },
                engine: PhantomData,
            },
        }
    }

    /// Returns the default settings for a store in the directory `path`.
    ///
    /// # Errors
    /// Returns an error if `path` is empty.
    pub fn new(path: impl AsRef<Path>) -> Result<Self, InvalidSetting> {
        Self::builder(path).build()
    }

    /// Returns the store's directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.base.path
    }
}

/// A builder for [`EmbeddedConfig`].
#[derive(Clone, Debug)]
#[must_use]
pub struct EmbeddedConfigBuilder<E: Engine> {
    pub(crate) config: EmbeddedConfig<E>,
}

/// For Einmal's own tests of the original format: makes `open` create a missing store in `format`.
pub const fn with_test_format<E: Engine>(
    mut builder: EmbeddedConfigBuilder<E>,
    format: StoreFormat,
) -> EmbeddedConfigBuilder<E> {
    builder.config.base.new_format = format;
    builder
}

impl<E: Engine> EmbeddedConfigBuilder<E> {
    /// Sets which failures a confirmed write survives. The default is [`Durability::Fsync`].
    pub const fn durability(mut self, durability: Durability) -> Self {
        self.config.base.durability = durability;
        self
    }

    /// Sets how long the store collects writes between two syncs, up to 1 second. The default is zero. An interval
    /// reduces the wear of flash storage, because each sync writes at least one page.
    ///
    /// Calls wait for the sync, so nothing is acknowledged early, and a caller that awaits each write before the next
    /// makes only one per interval. So that backlogs still drain, the store syncs sooner once about 32 KiB are waiting,
    /// after a conflict between transactions, for a step, and when a job or an MQTT message has been handled.
    pub const fn commit_interval(mut self, interval: Duration) -> Self {
        self.config.base.commit_interval = interval;
        self
    }

    /// Sets the size of the database's cache, from 1 MiB to 64 GiB. The default is 64 MiB.
    pub const fn cache_bytes(mut self, bytes: u64) -> Self {
        self.config.base.cache_bytes = bytes;
        self
    }

    /// Sets how much data the write-ahead log collects before it is flushed to the database, from 64 KiB to 256 MiB.
    /// The default is 1 MiB for sled and 16 MiB for fjall.
    ///
    /// The contents of the log are also held in memory. The log uses up to twice this size both on disk and in
    /// memory, and up to six times this size while the database cannot keep up. The store lowers this setting
    /// to 1/128 of `max_bytes`, or of the space that its disk has when it opens.
    pub const fn log_bytes(mut self, bytes: u64) -> Self {
        self.config.base.log_bytes = bytes;
        self
    }

    /// Sets the maximum number of records in the store. By default, only `max_bytes` limits them.
    ///
    /// Not counting its result, a record in the compact format takes about 500 bytes on disk with sled. With fjall it
    /// takes about 100 bytes, plus the space of expired records that have not been dropped yet. The original format
    /// takes twice as much.
    pub const fn max_keys(mut self, keys: usize) -> Self {
        self.config.base.max_keys = keys;
        self
    }

    /// Sets the maximum number of records in one scope, which must be at least 1. The default is `max_keys`.
    ///
    /// The parts of one process can share a store through `store.clone()`. They also share its limits, so set this to
    /// prevent one scope from filling the store.
    pub const fn max_keys_per_scope(mut self, keys: usize) -> Self {
        self.config.base.max_keys_per_scope = keys;
        self
    }

    /// Sets the maximum size of the store's files, from 16 MiB to 16 TiB. The default is 16 GiB.
    ///
    /// Records, queues and handlers' trees all count. New work is refused shortly before this size, and accepted again
    /// when queues have drained or records have expired. Accepted work always finishes, even if it exceeds the limit.
    /// The [reserve](Self::watch_free_space) and the temporary copy that fjall makes to free space do not count.
    ///
    /// A store in the [original format](StoreFormat::Original) refuses only new IDs, a few MiB above this size, and
    /// then still takes one for each ID that expires. Its files can therefore grow well beyond the limit.
    pub const fn max_bytes(mut self, bytes: u64) -> Self {
        self.config.base.max_bytes = bytes;
        self
    }

    /// Sets whether the store refuses new work before its disk is full, and reserves up to 64 MiB for the case that
    /// another program fills it. This is enabled by default, and has an effect only on Unix. Disable it if the file
    /// system reports too little free space. A full disk then poisons the store.
    ///
    /// Once the store exceeds 64 MiB or the disk has less than 1 GiB free, the file `einmal.reserve` occupies up to 64
    /// MiB more. If another program fills the disk, the store deletes that file and keeps draining. If that space is
    /// taken too, the worker stops until you free some. Backups can omit the file.
    pub const fn watch_free_space(mut self, on: bool) -> Self {
        self.config.base.watch_free_space = on;
        self
    }

    /// Sets whether a downtime of more than ten minutes counts towards the retention and the deadline of retries. By
    /// default it does not, because the correction of a wrong date looks like downtime, and would expire every ID.
    ///
    /// Each downtime is ignored for up to 30 days of running time. Until the IDs from before it have expired, newer IDs
    /// can take about twice their usual space in a fjall store that has the compact format.
    pub const fn count_downtime(mut self, on: bool) -> Self {
        self.config.base.count_downtime = on;
        self
    }

    /// Sets the maximum size of a stored result in bytes, up to 1 MiB. The default is 256 KiB. An operation with a
    /// larger result is still completed and does not run again, but its duplicates get no result.
    pub const fn max_value(mut self, bytes: usize) -> Self {
        self.config.base.max_value = bytes;
        self
    }

    /// Sets whether the store listens on the Unix socket `einmal.sock` in its directory, which lets the `einmal`
    /// command inspect and change the store while it is open. This is enabled by default, and has no effect on other
    /// platforms. Only the user that runs this process, and root, can connect.
    pub const fn socket(mut self, on: bool) -> Self {
        self.config.base.socket = on;
        self
    }

    /// Sets the source of time, for tests.
    pub fn clock(mut self, clock: Arc<dyn Clock>) -> Self {
        self.config.base.clock = clock;
        self
    }

    /// Installs a hook that is called at each stage of writing a batch, on the thread that does the work. Crash tests
    /// use it to pause or kill the process.
    #[doc(hidden)]
    pub fn probe(mut self, probe: impl Fn(WritePoint) + Send + Sync + 'static) -> Self {
        self.config.base.probe = Probe(Some(Arc::new(probe)));
        self
    }

    /// Validates the settings and returns them.
    ///
    /// # Errors
    /// Returns an error if a setting is out of range.
    pub fn build(self) -> Result<EmbeddedConfig<E>, InvalidSetting> {
        let base = &self.config.base;
        if base.path.as_os_str().is_empty() {
            return Err(InvalidSetting::new("path", "must not be empty"));
        }
        within("commit_interval", &base.commit_interval, Duration::ZERO..=Duration::from_secs(1))?;
        within("cache_bytes", &base.cache_bytes, 1 << 20..=64 << 30)?;
        within("log_bytes", &base.log_bytes, 64 << 10..=256 << 20)?;
        within("max_keys", &base.max_keys, 1..=usize::MAX)?;
        within("max_keys_per_scope", &base.max_keys_per_scope, 1..=usize::MAX)?;
        within("max_bytes", &base.max_bytes, 16 << 20..=16 << 40)?;
        within("max_value", &base.max_value, 0..=MAX_VALUE_LIMIT)?;
        Ok(self.config)
    }
}
