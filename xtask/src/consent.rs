//! Asks for the user's consent before anything is installed.

use std::io::{self, BufRead, Write};
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Result, ensure};

use crate::services::{interrupt, is_root};

static ASSUME_YES: AtomicBool = AtomicBool::new(false);

/// Records that the user passed `--yes`.
pub(crate) fn assume_yes() {
    ASSUME_YES.store(true, Ordering::Relaxed);
}

/// Lists what would be installed, and fails unless the user agrees. There is no prompt for root or in CI.
pub(crate) fn ask(installs: &[String]) -> Result<()> {
    let is_assumed =
        ASSUME_YES.load(Ordering::Relaxed) || is_root() || is_ci(std::env::var("CI").ok().as_deref());
    prompt(installs, is_assumed, io::stdin().lock(), io::stderr())?;
    interrupt::check()
}

fn is_ci(variable: Option<&str>) -> bool {
    matches!(variable, Some("true" | "1"))
}

fn prompt(
    installs: &[String],
    is_assumed: bool,
    mut input: impl BufRead,
    mut output: impl Write,
) -> Result<()> {
    writeln!(output, "To be installed:")?;
    for install in installs {
        writeln!(output, "    {install}")?;
    }
    if is_assumed {
        return Ok(());
    }
    write!(output, "Install these now? [y/N] ")?;
    let mut reply = String::new();
    if input.read_line(&mut reply)? == 0 {
        writeln!(output)?;
    }
    let agrees = matches!(reply.trim().to_lowercase().as_str(), "y" | "yes");
    ensure!(agrees, "nothing was installed, because you did not agree (`--yes` agrees in advance)");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dialogue(is_assumed: bool, reply: &str) -> (bool, String) {
        let mut output = Vec::new();
        let result =
            prompt(&["with apt-get: faketime".to_owned()], is_assumed, reply.as_bytes(), &mut output);
        (result.is_ok(), String::from_utf8(output).unwrap())
    }

    #[test]
    fn installing_needs_an_explicit_yes_after_the_list() {
        for (reply, agrees) in [("y\n", true), ("Yes\n", true), ("n\n", false), ("\n", false), ("", false)] {
            let (result, output) = dialogue(false, reply);
            assert_eq!(result, agrees, "{reply:?}");
            assert!(output.contains("faketime\nInstall these now?"), "{output}");
        }
    }

    #[test]
    fn root_and_ci_see_the_list_and_are_not_asked() {
        assert_eq!(dialogue(true, ""), (true, "To be installed:\n    with apt-get: faketime\n".to_owned()));
        assert!(is_ci(Some("true")) && !is_ci(Some("false")) && !is_ci(Some("")) && !is_ci(None));
    }
}
