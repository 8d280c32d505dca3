//! The confirmation prompt that precedes every change, and the actor that the audit log records for the change.

use std::io::{self, IsTerminal, Write};

use anyhow::{Context, Result, bail};
use einmal::operator::Actor;

use crate::output::errln;

/// The flags that identify the actor in the audit log.
#[derive(Debug, clap::Args)]
pub(crate) struct ActorArgs {
    /// The reason to record in the audit log.
    #[arg(long, value_name = "TEXT")]
    why: Option<String>,
    /// The name to record in the audit log. Defaults to user@host.
    #[arg(long, value_name = "NAME")]
    who: Option<String>,
}

impl ActorArgs {
    pub(crate) fn actor(&self) -> Actor {
        let who = self.who.clone().filter(|who| !who.trim().is_empty());
        Actor::new(who.unwrap_or_else(user_at_host), self.why.clone().unwrap_or_default())
    }

    pub(crate) const fn is_given(&self) -> bool {
        self.why.is_some() || self.who.is_some()
    }
}

fn user_at_host() -> String {
    let non_empty_var = |name: &&str| std::env::var(name).ok().filter(|value| !value.is_empty());
    let user = ["SUDO_USER", "USER", "LOGNAME", "USERNAME"].iter().find_map(non_empty_var);
    let host = gethostname::gethostname();
    format!("{}@{}", user.as_deref().unwrap_or("unknown"), host.to_string_lossy())
}

/// The flags of every command that changes something.
#[derive(Debug, clap::Args)]
pub(crate) struct ConfirmArgs {
    /// Skip the confirmation prompt. Required when there is no terminal.
    #[arg(long)]
    pub(crate) yes: bool,
    #[command(flatten)]
    pub(crate) audit: ActorArgs,
}

impl ConfirmArgs {
    /// Prompts with `question` unless `--yes` was given, and returns whether to proceed. The caller must already have
    /// printed the planned change and the store's name.
    pub(crate) fn confirm(&self, question: &str) -> Result<bool> {
        if self.yes {
            return Ok(true);
        }
        // If standard error is redirected, nobody sees the prompt, and the command would appear to hang.
        if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
            bail!("nothing was changed: there is no terminal for the confirmation prompt, so pass --yes");
        }
        write!(io::stderr(), "{question} [y/N] ")?;
        let mut reply = String::new();
        io::stdin().read_line(&mut reply).context("failed to read the confirmation")?;
        let is_confirmed = ["y", "yes"].contains(&reply.trim().to_lowercase().as_str());
        if !is_confirmed {
            errln!("Nothing was changed.");
        }
        Ok(is_confirmed)
    }
}
