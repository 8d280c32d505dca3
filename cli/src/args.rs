//! What can be asked for.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use clap::{Parser, Subcommand, ValueEnum};
use einmal::{DedupKey, MessageId, Scope};

use crate::change::{DecisionArgs, KeyOrDirectoryArgs, ArchiveArgs};
use crate::exit::{self, Exit};
use crate::output::errln;
use crate::store::may_contain_password;
use crate::text::sanitize_with_limit;

/// Shows what stands in a store of Einmal's, and puts dead letters back, while workers run.
///
/// Commands that take a directory as their argument need that embedded store for themselves: stop its worker first.
#[derive(Parser)]
#[command(name = "einmal", version, after_help = exit::HELP)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) global: GlobalArgs,
    #[command(subcommand)]
    pub(crate) command: Command,
}

// Not `Debug`: the address holds a password. EINMAL_STORE is read by `store`, for clap would show it in the help.
#[derive(clap::Args)]
#[command(next_help_heading = "Store and output")]
pub(crate) struct GlobalArgs {
    /// postgres://…, redis://…, rediss://… or an embedded store's directory. Unless given, EINMAL_STORE.
    #[arg(long, global = true, value_name = "ADDRESS")]
    pub(crate) store: Option<OsString>,
    /// A file that holds the address, which keeps its password out of the list of processes.
    #[arg(long, global = true, value_name = "PATH")]
    pub(crate) store_file: Option<PathBuf>,
    /// PostgreSQL: the store's schema, if it is not einmal.
    #[arg(long, global = true, value_name = "NAME")]
    pub(crate) schema: Option<String>,
    /// Redis: what the store's keys begin with, if not with einmal. PostgreSQL: what its tables begin with.
    #[arg(long, global = true, value_name = "TEXT")]
    pub(crate) prefix: Option<String>,
    /// An embedded store's database. Unless given, the one that is in the directory; sled for a new store.
    #[arg(long, global = true, value_enum)]
    engine: Option<EngineArg>,
    /// For scripts: JSON on standard output, and nothing else. Times are microseconds since 1970.
    #[arg(long, global = true)]
    pub(crate) json: bool,
}

#[derive(Subcommand)]
pub(crate) enum Command {
    /// How much the store holds, and what its workers do.
    Stats {
        /// In place of --store: an embedded store that no worker has open. Only its size is told.
        directory: Option<PathBuf>,
    },
    /// The same, anew each second. With --json, a line a second.
    Watch,
    /// All that is known of one message: its state, its dead letters, and what operators did with it.
    Get(crate::inspect::GetArgs),
    /// The message ids that are in one state.
    List(crate::inspect::ListArgs),
    /// Dead letters, grouped by scope, reason and error.
    DeadLetters(crate::dead_letters::DeadLettersArgs),
    /// Gives dead letters back to their workers. What was done meanwhile does not run again.
    #[command(after_help = exit::HELP)]
    Redrive(Box<crate::redrive::RedriveArgs>),
    /// Moves dead letters out of sight, into the archive.
    Archive(ArchiveArgs),
    /// Moves letters back from the archive.
    Unarchive(ArchiveArgs),
    /// Removes letters from the archive for good.
    Delete(ArchiveArgs),
    /// Takes the record of one message id away: its next delivery is a new operation.
    #[command(
        override_usage = "einmal forget [OPTIONS] <SCOPE> <ID>\n       einmal forget <DIRECTORY> <SCOPE> <ID>"
    )]
    Forget(KeyOrDirectoryArgs),
    /// Has one message id run again when it is next delivered, as a new generation.
    #[command(
        override_usage = "einmal force [OPTIONS] <SCOPE> <ID>\n       einmal force <DIRECTORY> <SCOPE> <ID>"
    )]
    Force {
        /// How long the next delivery is waited for, in hours.
        #[arg(long, value_name = "HOURS", default_value = "24", value_parser = hours)]
        retention: Duration,
        #[command(flatten)]
        target: KeyOrDirectoryArgs,
    },
    /// Gives one message id up: its next delivery does not run, and becomes a dead letter.
    Fail(DecisionArgs),
    /// Ends the back-off or the lapsed claim of one message id: its next delivery runs at once.
    Release(DecisionArgs),
    /// Who changed what, when and why; the newest first.
    Audit(crate::inspect::AuditArgs),
    /// Brings dead letters that only a broker has into the store, from where they are redriven.
    #[command(subcommand)]
    Collect(crate::collect::Broker),
    /// Serves the page for operators: what these commands do, in a browser.
    #[cfg(feature = "serve")]
    Serve(crate::serve::ServeArgs),
    #[command(flatten)]
    Offline(OfflineCommand),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum EngineArg {
    Sled,
    #[cfg(feature = "fjall")]
    Fjall,
}

/// Those that need an embedded store for themselves.
#[derive(Debug, Subcommand)]
pub(crate) enum OfflineCommand {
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
    /// What is known of one message id. Never its payload; of its result, the length.
    Show {
        /// The store's directory.
        directory: PathBuf,
        #[command(flatten)]
        key: KeyArgs,
    },
    // These three share their names with commands for all stores: see `Command::resolve_offline`.
    #[command(skip)]
    Stats { directory: PathBuf },
    #[command(skip)]
    Forget { directory: PathBuf, key: KeyArgs },
    #[command(skip)]
    Force { directory: PathBuf, key: KeyArgs, retention: Duration },
}

impl Command {
    /// The same, or what it means with a directory as its argument.
    pub(crate) fn resolve_offline(self) -> Result<Self> {
        let offline = match &self {
            Self::Stats { directory } => directory.clone().map(|directory| OfflineCommand::Stats { directory }),
            Self::Forget(target) => target.to_offline(None)?,
            Self::Force { target, retention } => target.to_offline(Some(*retention))?,
            _ => None,
        };
        Ok(offline.map_or(self, Self::Offline))
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct KeyArgs {
    /// The scope: by default a consumer's group or queue.
    #[arg(allow_hyphen_values = true)]
    pub(crate) scope: String,
    /// The message id.
    #[arg(allow_hyphen_values = true)]
    pub(crate) id: String,
}

fn hours(text: &str) -> Result<Duration, String> {
    let hours = text.parse().ok().filter(|hours| (1..=87_600).contains(hours));
    hours.map(|hours: u64| Duration::from_secs(hours * 3_600)).ok_or("1 to 87600 hours".to_owned())
}

impl Args {
    /// As `parse`, but an argument in the wrong place is not repeated where it can hold a password.
    pub(crate) fn read() -> Result<Self, Exit> {
        Self::try_parse().map_err(|error| {
            if !error.use_stderr() {
                drop(error.print());
                return Exit::Success;
            }
            let mut message = error.render().to_string();
            for argument in std::env::args_os().skip(1) {
                let argument = argument.to_string_lossy();
                let value = argument.strip_prefix("--").and_then(|option| option.split_once('='));
                let value = value.map_or(&*argument, |(_, value)| value);
                if may_contain_password(value) {
                    message = message.replace(value, "(an address)");
                }
            }
            message.lines().for_each(|line| errln!("{}", sanitize_with_limit(line.as_bytes(), 1_000)));
            Exit::Failed
        })
    }
}

impl GlobalArgs {
    pub(crate) fn engine(&self, directory: &Path) -> EngineArg {
        self.engine.unwrap_or_else(|| detect_engine(directory))
    }
}

/// sled's database is a file of this name, and fjall's a directory.
fn detect_engine(directory: &Path) -> EngineArg {
    #[cfg(feature = "fjall")]
    if directory.join("db").is_dir() {
        return EngineArg::Fjall;
    }
    let _ = directory;
    EngineArg::Sled
}

impl OfflineCommand {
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
