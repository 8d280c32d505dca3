//! The settings of an [`EmbeddedStore`](super::EmbeddedStore), checked when they are built.

use std::fmt;
use std::marker::PhantomData;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::engine::Engine;
use crate::clock::{Clock, SystemClock};
use crate::error::{InvalidSetting, StoreError, StoreErrorKind, within};

/// The longest result that is kept, unless it is set: what the HTTP layer keeps of a response.
const DEFAULT_MAX_VALUE: usize = 256 * 1024;
/// What it can be raised to.
const MAX_VALUE_LIMIT: usize = 1 << 20;

/// What an answered call survives.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Durability {
    /// The death of the process, and a power loss: the database's files are synced before the answer.
    #[default]
    Fsync,
    /// The death of the process only. **A power loss takes what was answered last, in silence, and can leave a store
    /// that does not open**: in 32 power losses under load 2 % of what had been answered was lost, and all opened. For
    /// data that can be had again.
    Flush,
}

/// A point of the writer's way to the disk, see [`EmbeddedConfigBuilder::probe`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WritePoint {
    /// The batch is in memory.
    BeforeFlush,
    /// The operating system has it.
    AfterFlush,
    /// The disk has it; nobody has been told.
    AfterSync,
    /// What was answered before is about to be moved from the log into the database. On another thread.
    Moving,
    /// The database has all of that; the log does not know it yet. On another thread.
    Moved,
}

/// See [`EmbeddedConfigBuilder::probe`].
#[derive(Clone, Default)]
pub(crate) struct Probe(Option<Arc<dyn Fn(WritePoint) + Send + Sync>>);

impl Probe {
    pub(crate) fn pass(&self, point: WritePoint) {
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

/// What is set of every embedded store.
#[derive(Clone, Debug)]
pub struct BaseConfig {
    pub(crate) path: PathBuf,
    pub(crate) durability: Durability,
    pub(crate) cache_bytes: u64,
    pub(crate) log_bytes: u64,
    pub(crate) max_keys: usize,
    pub(crate) max_keys_per_scope: usize,
    pub(crate) max_bytes: u64,
    pub(crate) max_value: usize,
    #[cfg_attr(not(unix), allow(dead_code, reason = "only Unix has the socket"))]
    pub(crate) socket: bool,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) probe: Probe,
}

impl BaseConfig {
    /// An error that names the store.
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
    /// Settings of a store in the directory `path`, which is made if it isn't there. Nothing else may be in
    /// it, and only one process at a time can have it open.
    pub fn builder(path: impl AsRef<Path>) -> EmbeddedConfigBuilder<E> {
        EmbeddedConfigBuilder {
            config: Self {
                base: BaseConfig {
                    path: path.as_ref().to_owned(),
                    durability: Durability::default(),
                    cache_bytes: 64 << 20,
                    log_bytes: E::LOG_BYTES,
                    max_keys: 1_000_000,
                    max_keys_per_scope: 1_000_000,
                    max_bytes: 16 << 30,
                    max_value: DEFAULT_MAX_VALUE,
                    socket: true,
                    clock: Arc::new(SystemClock),
                    probe: Probe::default(),
                },
                engine: PhantomData,
            },
        }
    }

    /// Settings of a store in the directory `path`, all at their defaults.
    ///
    /// # Errors
    /// When `path` is empty.
    pub fn new(path: impl AsRef<Path>) -> Result<Self, InvalidSetting> {
        Self::builder(path).build()
    }

    /// The store's directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.base.path
    }
}

/// Makes an [`EmbeddedConfig`].
#[derive(Clone, Debug)]
#[must_use]
pub struct EmbeddedConfigBuilder<E: Engine> {
    pub(crate) config: EmbeddedConfig<E>,
}

impl<E: Engine> EmbeddedConfigBuilder<E> {
    /// What an answered call survives; [`Durability::Fsync`] unless set.
    pub const fn durability(mut self, durability: Durability) -> Self {
        self.config.base.durability = durability;
        self
    }

    /// How much memory the database may cache in: 1 MiB to 64 GiB, 64 MiB unless set.
    pub const fn cache_bytes(mut self, bytes: u64) -> Self {
        self.config.base.cache_bytes = bytes;
        self
    }

    /// How much the log takes before the database gets it: 64 KiB to 256 MiB; unless set 1 MiB with sled and 16 MiB with
    /// fjall. What is in the log is in memory too. Both take up to twice this, and up to six times while the database
    /// can't keep up. `max_bytes` must be at least eight times this.
    pub const fn log_bytes(mut self, bytes: u64) -> Self {
        self.config.base.log_bytes = bytes;
        self
    }

    /// The most records in the store: 1 to 1,000,000,000, a million unless set. A record takes about 520 bytes on
    /// disk with sled, in the long run up to twice that, and 210 with fjall, which can have 100 MiB beside them; its
    /// result comes on top.
    pub const fn max_keys(mut self, keys: usize) -> Self {
        self.config.base.max_keys = keys;
        self
    }

    /// The most records in one scope: 1 to 1,000,000,000, a million unless set.
    pub const fn max_keys_per_scope(mut self, keys: usize) -> Self {
        self.config.base.max_keys_per_scope = keys;
        self
    }

    /// The most that the files may take on the disk, in bytes: 16 MiB to 16 TiB, 16 GiB unless set. At this bound
    /// there are no more keys than fit into what is there: a new one is refused until another has expired. What is
    /// in flight then can still end, so that the bound is passed by that, and by what the database writes for
    /// itself.
    pub const fn max_bytes(mut self, bytes: u64) -> Self {
        self.config.base.max_bytes = bytes;
        self
    }

    /// The longest result that is kept, in bytes: up to 1 MiB, and 256 KiB unless set. The operation of a longer one
    /// is done and not run again; its repeats get no result.
    pub const fn max_value(mut self, bytes: usize) -> Self {
        self.config.base.max_value = bytes;
        self
    }

    /// Whether the open store listens on `einmal.sock` in its directory, so that the program `einmal` can look into it and
    /// change it meanwhile: on unless set, and only on Unix. Only the user of this process, and root, can connect.
    pub const fn socket(mut self, on: bool) -> Self {
        self.config.base.socket = on;
        self
    }

    /// The source of time, for tests.
    pub fn clock(mut self, clock: Arc<dyn Clock>) -> Self {
        self.config.base.clock = clock;
        self
    }

    /// Calls `probe` at each point of a batch's way to the disk, on the thread that is there: for tests that stop or
    /// kill the process.
    pub fn probe(mut self, probe: impl Fn(WritePoint) + Send + Sync + 'static) -> Self {
        self.config.base.probe = Probe(Some(Arc::new(probe)));
        self
    }

    /// The settings.
    ///
    /// # Errors
    /// When one of them lies outside its bounds.
    pub fn build(self) -> Result<EmbeddedConfig<E>, InvalidSetting> {
        const MAX_KEYS: usize = 1_000_000_000;
        let base = &self.config.base;
        if base.path.as_os_str().is_empty() {
            return Err(InvalidSetting::new("path", "must not be empty"));
        }
        within("cache_bytes", &base.cache_bytes, 1 << 20..=64 << 30)?;
        within("log_bytes", &base.log_bytes, 64 << 10..=256 << 20)?;
        within("max_keys", &base.max_keys, 1..=MAX_KEYS)?;
        within("max_keys_per_scope", &base.max_keys_per_scope, 1..=MAX_KEYS)?;
        let min_bytes = base.log_bytes.saturating_mul(8).max(16 << 20);
        within("max_bytes", &base.max_bytes, min_bytes..=16 << 40)?;
        within("max_value", &base.max_value, 0..=MAX_VALUE_LIMIT)?;
        Ok(self.config)
    }
}
