//! The command line's definition. Doc comments on clap items are the `--help` text. The names of their fields and
//! variants become flags and subcommands, so renaming them breaks users' scripts.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use clap::error::ErrorKind;
use clap::{CommandFactory, Parser, Subcommand, ValueEnum};
use clap_complete::Shell;
use einmal::{DedupKey, MessageId, Scope};

use crate::change::{ArchiveArgs, DecisionArgs, KeyOrDirectoryArgs};
use crate::exit::{self, Exit};
use crate::output::{errln, outln};
use crate::store::may_contain_password;
use crate::text::sanitize_with_limit;

/// Inspects an Einmal store and manages its dead letters while workers are running.
///
/// In an incident, start with `stats` and `dead-letters`. Fix the cause, and then `redrive --group GROUP`.
///
/// Commands that take a directory as their argument need exclusive access to that embedded store, so stop its worker
/// first, except for `export`.
#[derive(Parser)]
#[command(name = "einmal", version, after_help = exit::HELP)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) global: GlobalArgs,
    #[command(subcommand)]
    pub(crate) command: Command,
}

// Not `Debug`, because the address can contain a password. For the same reason, the `store` module reads EINMAL_STORE
// itself: clap would show the variable's value in the help.
#[derive(clap::Args)]
#[command(next_help_heading = "Store and output")]
pub(crate) struct GlobalArgs {
    /// The store: postgres://…, redis://…, rediss://… or an embedded store's directory. Defaults to EINMAL_STORE.
    #[arg(long, global = true, value_name = "ADDRESS")]
    pub(crate) store: Option<OsString>,
    /// Read the store's address from this file, which keeps the password out of the process list.
    #[arg(long, global = true, value_name = "PATH")]
    pub(crate) store_file: Option<PathBuf>,
    /// The store's PostgreSQL schema. Defaults to einmal.
    #[arg(long, global = true, value_name = "NAME")]
    pub(crate) schema: Option<String>,
    /// The store's key prefix on Redis (defaults to einmal), or its table prefix on PostgreSQL.
    #[arg(long, global = true, value_name = "TEXT")]
    pub(crate) prefix: Option<String>,
    /// The embedded store's engine. Detected from the directory by default; a new store uses sled.
    #[arg(long, global = true, value_enum)]
    engine: Option<EngineArg>,
    /// Print only JSON on standard output. Times are microseconds since the Unix epoch.
    #[arg(long, global = true)]
    pub(crate) json: bool,
    #[command(flatten)]
    pub(crate) connection: crate::store::ConnectionArgs,
}

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Show statistics about the store and its workers.
    Stats {
        /// Read this embedded store instead of --store, and show only its size. No worker may have it open.
        directory: Option<PathBuf>,
    },
    /// Show the statistics and refresh them every second. With --json, print one line per second.
    Watch,
    /// Show one message's state, errors, dead letters and audit log entries.
    Get(crate::get::GetArgs),
    /// List the message IDs that are in a given state.
    List(crate::inspect::ListArgs),
    /// Show dead letters, grouped by scope, reason and error.
    #[command(visible_alias = "dlq")]
    DeadLetters(crate::dead_letters::DeadLettersArgs),
    /// Have workers process dead letters again. Messages that were completed in the meantime do not run again.
    #[command(visible_aliases = ["retry", "replay"], after_help = exit::HELP)]
    Redrive(Box<crate::redrive::RedriveArgs>),
    /// Stop the workers of a scope from starting messages, until they are resumed.
    Pause(crate::pause::PauseOptions),
    /// Let the paused workers of a scope continue.
    Resume(crate::pause::PauseArgs),
    /// List retrying messages, jobs and outbox messages, and run or cancel them.
    #[command(aliases = ["queues", "jobs"])]
    Queue {
        #[command(subcommand)]
        command: Option<crate::queue::Command>,
    },
    /// Move dead letters to the archive, which hides them from listings and redrives.
    Archive(ArchiveArgs),
    /// Restore dead letters from the archive.
    Unarchive(ArchiveArgs),
    /// Permanently delete archived dead letters.
    Delete(ArchiveArgs),
    /// Permanently remove a customer's data from dead letters, outcomes, queues and logs.
    #[command(after_help = exit::HELP)]
    Erase(crate::erase::EraseArgs),
    /// Remove a scope's completed IDs by age, to free capacity. Their duplicates run again.
    #[command(after_help = exit::HELP)]
    Expire(crate::expire::ExpireArgs),
    /// Delete the record of a message ID, so that its next delivery is new. To run a dead letter, use redrive.
    #[command(
        override_usage = "einmal forget [OPTIONS] <SCOPE> <ID>\n       einmal forget <DIRECTORY> <SCOPE> <ID>"
    )]
    Forget(KeyOrDirectoryArgs),
    /// Let a completed message run again on its next delivery. To run a dead letter, use redrive.
    #[command(
        override_usage = "einmal force [OPTIONS] <SCOPE> <ID>\n       einmal force <DIRECTORY> <SCOPE> <ID>"
    )]
    Force {
        /// How many hours to wait for the next delivery.
        #[arg(long, value_name = "HOURS", default_value = "24", value_parser = hours)]
        retention: Duration,
        #[command(flatten)]
        target: KeyOrDirectoryArgs,
    },
    /// Record that a step whose effect is unknown did happen, and let its message continue.
    CompleteStep(crate::complete_step::CompleteStepArgs),
    /// Mark a message ID as failed, so that its next delivery is dead-lettered without running.
    Fail(DecisionArgs),
    /// End the backoff or expired claim of a message ID, so that its next delivery runs immediately.
    Release(DecisionArgs),
    /// Show the audit log: who changed what, when and why. The newest entry comes first.
    Audit(crate::inspect::AuditArgs),
    /// Import dead letters from a broker into the store, so that they can be redriven.
    #[command(subcommand)]
    Collect(crate::collect::Broker),
    /// Check a store and a broker before a deployment. Your data is not changed.
    #[command(after_help = crate::doctor::HELP)]
    Doctor(Box<crate::doctor::DoctorArgs>),
    /// Serve the admin UI, which offers these commands in a browser.
    #[cfg(feature = "serve")]
    Serve(crate::serve::ServeArgs),
    /// Print a completion script for a shell.
    #[command(after_help = "For example, add this line to ~/.bashrc:\n  source <(einmal completions bash)")]
    Completions {
        /// The shell.
        shell: Shell,
    },
    #[command(flatten)]
    Offline(OfflineCommand),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum EngineArg {
    Sled,
    #[cfg(feature = "fjall")]
    Fjall,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum FormatArg {
    /// The format of new stores, which takes less space than the original one.
    Compact,
}

/// The commands that need exclusive access to an embedded store.
#[derive(Debug, Subcommand)]
pub(crate) enum OfflineCommand {
    /// Read every entry of an embedded store, and report its contents and any damage.
    Verify {
        /// The store's directory. Defaults to --store.
        directory: Option<PathBuf>,
    },
    /// Export an embedded store to a file, even while its service runs. Data that can't be read is skipped and reported.
    Export {
        /// The store's directory. Defaults to --store.
        directory: Option<PathBuf>,
        /// The file to create, which must not exist, or - for standard output.
        #[arg(long, default_value = "-")]
        to: PathBuf,
    },
    /// Create an embedded store in an empty directory from an export of either engine.
    Import {
        /// The new store's directory. Defaults to --store.
        directory: Option<PathBuf>,
        /// The file to read, or - for standard input.
        #[arg(long, default_value = "-")]
        from: PathBuf,
        /// Accept an incomplete export. Messages whose outcomes are missing run again if they are redelivered.
        #[arg(long)]
        accept_incomplete: bool,
    },
    /// Convert an embedded store to the compact format. Its directory needs room for a second copy.
    Convert {
        /// The store's directory.
        directory: PathBuf,
        /// The new format.
        #[arg(long, value_name = "FORMAT", ignore_case = true)]
        to: FormatArg,
    },
    /// Replace an embedded store with an empty one, and keep the old files. All outcomes are forgotten, so
    /// redelivered messages run again.
    Reset {
        /// The store's directory.
        directory: PathBuf,
        /// Confirm that all outcomes may be forgotten.
        #[arg(long, required = true)]
        forget_all_outcomes: bool,
    },
    /// Show the record of a message ID in an embedded store. Never shows the payload, and only the size of the
    /// result.
    Show {
        /// The store's directory.
        directory: PathBuf,
        #[command(flatten)]
        key: KeyArgs,
    },
    // `stats`, `forget` and `force` also work through `--store`, so clap parses them as variants of `Command`.
    // `Command::resolve_offline` converts them to the variants below if they have a directory argument.
    #[command(skip)]
    Stats { directory: PathBuf },
    #[command(skip)]
    Forget { directory: PathBuf, key: KeyArgs },
    #[command(skip)]
    Force { directory: PathBuf, key: KeyArgs, retention: Duration },
}

impl Command {
    /// Converts `stats`, `forget` and `force` to their offline forms if they have a directory argument. Returns any
    /// other command unchanged.
    pub(crate) fn resolve_offline(self) -> Result<Self> {
        let offline = match &self {
            Self::Stats { directory } => {
                directory.clone().map(|directory| OfflineCommand::Stats { directory })
            }
            Self::Forget(target) => target.to_offline(None)?,
            Self::Force { target, retention } => target.to_offline(Some(*retention))?,
            _ => None,
        };
        Ok(offline.map_or(self, Self::Offline))
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct KeyArgs {
    /// The scope, which by default is the consumer's group or queue.
    #[arg(allow_hyphen_values = true)]
    pub(crate) scope: String,
    /// The message ID.
    #[arg(allow_hyphen_values = true)]
    pub(crate) id: String,
}

/// Parses a number of hours, up to ten years.
fn hours(text: &str) -> Result<Duration, String> {
    let hours = text.parse().ok().filter(|hours| (1..=87_600).contains(hours));
    hours
        .map(|hours: u64| Duration::from_secs(hours * 3_600))
        .ok_or("must be from 1 to 87600 hours".to_owned())
}

impl Args {
    /// Parses the command line like `parse`, but redacts arguments that may contain a password from usage errors.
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
                    message = message.replace(value, "(redacted address)");
                }
            }
            message.lines().for_each(|line| errln!("{}", sanitize_with_limit(line.as_bytes(), 1_000)));
            if error.kind() == ErrorKind::InvalidSubcommand && message.contains(" redrive [OPTIONS]") {
                errln!("To redrive one message, pass --id ID. To redrive a group, pass --group GROUP.");
            }
            Exit::Failed
        })
    }

    pub(crate) fn print_completions(shell: Shell) -> Result<Exit> {
        // The generator panics if its output is a closed pipe.
        let mut script = Vec::new();
        clap_complete::generate(shell, &mut Self::command(), "einmal", &mut script);
        outln!("{}", String::from_utf8_lossy(&script).trim_end());
        Ok(Exit::Success)
    }
}

impl GlobalArgs {
    /// Returns the engine that `--engine` selects, or else the engine of the store in `directory`.
    pub(crate) fn engine(&self, directory: &Path) -> EngineArg {
        self.engine.unwrap_or_else(|| detect_engine(directory))
    }
}

/// Detects the engine from `directory/db`, which is a file for sled and a directory for fjall. An interrupted
/// conversion can leave it in a subdirectory.
fn detect_engine(directory: &Path) -> EngineArg {
    #[cfg(feature = "fjall")]
    if ["db", "einmal.convert/new/db"].iter().any(|name| directory.join(name).is_dir()) {
        return EngineArg::Fjall;
    }
    let _ = directory;
    EngineArg::Sled
}

impl OfflineCommand {
    /// Returns the directory argument, or `None` if the command takes its store from `--store`.
    pub(crate) fn directory(&self) -> Option<&Path> {
        match self {
            Self::Verify { directory } | Self::Export { directory, .. } | Self::Import { directory, .. } => {
                directory.as_deref()
            }
            Self::Convert { directory, .. }
            | Self::Reset { directory, .. }
            | Self::Stats { directory }
            | Self::Show { directory, .. }
            | Self::Forget { directory, .. }
            | Self::Force { directory, .. } => Some(directory.as_path()),
        }
    }
}

impl KeyArgs {
    pub(crate) fn key(&self) -> Result<DedupKey> {
        let scope = Scope::new(&self.scope).context("invalid scope")?;
        Ok(DedupKey::new(scope, MessageId::new(&self.id).context("invalid message ID")?))
    }
}
