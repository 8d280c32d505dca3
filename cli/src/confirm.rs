//! The question before a change, and who answers for it.

use std::io::{self, IsTerminal, Write};

use anyhow::{Context, Result, bail};
use einmal::operator::Actor;

use crate::output::errln;

/// What the audit log is told.
#[derive(Debug, clap::Args)]
pub(crate) struct ActorArgs {
    /// Why, for the audit log.
    #[arg(long, value_name = "TEXT")]
    why: Option<String>,
    /// Who, for the audit log. Unless given, your login and this machine.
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

/// Of each command that changes something.
#[derive(Debug, clap::Args)]
pub(crate) struct ConfirmArgs {
    /// Don't ask. Needed where there is no terminal.
    #[arg(long)]
    pub(crate) yes: bool,
    #[command(flatten)]
    pub(crate) audit: ActorArgs,
}

impl ConfirmArgs {
    /// Whether to go on. What will be done, and in which store, has been said before.
    pub(crate) fn confirm(&self, question: &str) -> Result<bool> {
        if self.yes {
            return Ok(true);
        }
        // A question that nobody sees would hang as well.
        if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
            bail!("nothing was changed: there is no terminal to ask at, so say --yes");
        }
        write!(io::stderr(), "{question} [y/N] ")?;
        let mut reply = String::new();
        io::stdin().read_line(&mut reply).context("the answer can't be read")?;
        let is_confirmed = ["y", "yes"].contains(&reply.trim().to_lowercase().as_str());
        if !is_confirmed {
            errln!("Nothing was changed.");
        }
        Ok(is_confirmed)
    }
}
