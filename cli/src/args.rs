//! What can be asked for.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use clap::{Parser, Subcommand, ValueEnum};
use einmal::{DedupKey, MessageId, Scope};

/// Looks into an embedded store of Einmal's, and takes care of it. Stop the worker first: only one process at a
/// time can have a store open.
///
/// It ends with 0 when it did what was asked, with 1 when the answer is bad news, and with 2 when it failed.
#[derive(Debug, Parser)]
#[command(name = "einmal", version)]
pub(crate) struct Args {
    /// The store's database. Unless given, the one that is in the directory; sled for a new store.
    #[arg(long, global = true, value_enum)]
    engine: Option<EngineArg>,
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum EngineArg {
    Sled,
    #[cfg(feature = "fjall")]
    Fjall,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Reads every entry, and says what is there and what is wrong.
    Verify {
        /// The store's directory.
        directory: PathBuf,
    },
    /// Writes all that the store holds to a file. What can't be read is left out, and said.
    Export {
        /// The store's directory.
        directory: PathBuf,
        /// The file to write, which must not be there; - for standard output.
        #[arg(long, default_value = "-")]
        to: PathBuf,
    },
    /// Makes a store, in an empty directory, of what was exported: from this database or another one.
    Import {
        /// The new store's directory.
        directory: PathBuf,
        /// The file to read; - for standard input.
        #[arg(long, default_value = "-")]
        from: PathBuf,
        /// Take an export from which something is missing: messages whose outcomes are missing run again.
        #[arg(long)]
        accept_incomplete: bool,
    },
    /// Moves the store's files aside and begins an empty one. It forgets every outcome: what is delivered again
    /// runs again.
    Reset {
        /// The store's directory.
        directory: PathBuf,
        /// That this is meant.
        #[arg(long, required = true)]
        forget_all_outcomes: bool,
    },
    /// How much the store holds.
    Stats {
        /// The store's directory.
        directory: PathBuf,
    },
    /// What is known of one message id. Never its payload; of its result, the length.
    Show {
        /// The store's directory.
        directory: PathBuf,
        #[command(flatten)]
        key: KeyArgs,
    },
    /// Takes the record of one message id away: its next delivery is a new operation.
    Forget {
        /// The store's directory.
        directory: PathBuf,
        #[command(flatten)]
        key: KeyArgs,
    },
    /// Has one message id run again when it is next delivered, as a new generation.
    Force {
        /// The store's directory.
        directory: PathBuf,
        #[command(flatten)]
        key: KeyArgs,
        /// How long the next delivery is waited for, in hours.
        #[arg(long, value_name = "HOURS", default_value = "24", value_parser = hours)]
        retention: Duration,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct KeyArgs {
    /// The scope: by default a consumer's group or queue.
    #[arg(allow_hyphen_values = true)]
    scope: String,
    /// The message id.
    #[arg(allow_hyphen_values = true)]
    id: String,
}

fn hours(text: &str) -> Result<Duration, String> {
    let hours = text.parse().ok().filter(|hours| (1..=87_600).contains(hours));
    hours.map(|hours: u64| Duration::from_secs(hours * 3_600)).ok_or("1 to 87600 hours".to_owned())
}

impl Args {
    pub(crate) fn engine(&self) -> EngineArg {
        self.engine.unwrap_or_else(|| found(self.command.directory()))
    }
}

/// sled's database is a file of this name, and fjall's a directory.
fn found(directory: &Path) -> EngineArg {
    #[cfg(feature = "fjall")]
    if directory.join("db").is_dir() {
        return EngineArg::Fjall;
    }
    let _ = directory;
    EngineArg::Sled
}

impl Command {
    pub(crate) fn directory(&self) -> &Path {
        match self {
            Self::Verify { directory }
            | Self::Export { directory, .. }
            | Self::Import { directory, .. }
            | Self::Reset { directory, .. }
            | Self::Stats { directory }
            | Self::Show { directory, .. }
            | Self::Forget { directory, .. }
            | Self::Force { directory, .. } => directory,
        }
    }
}

impl KeyArgs {
    pub(crate) fn key(&self) -> Result<DedupKey> {
        let scope = Scope::new(&self.scope).context("the scope can't be one")?;
        Ok(DedupKey::new(scope, MessageId::new(&self.id).context("the message id can't be one")?))
    }
}
