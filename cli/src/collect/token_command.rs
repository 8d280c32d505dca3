//! `--token-command`: gets OAUTHBEARER tokens from the output of a shell command.

use std::io::Read;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use einmal_kafka::{Token, TokenProvider};

/// Limits the output of a command that does not stop printing.
const MAX_OUTPUT_BYTES: u64 = 1 << 20;

pub(super) fn provider(command: String) -> TokenProvider {
    TokenProvider::from_fn(move || run(command.clone()))
}

/// Kills the shell when the provider's timeout drops the call.
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The errors show neither the command nor its output, because both can contain secrets.
async fn run(command: String) -> Result<Token> {
    let (shell, flag) = if cfg!(windows) { ("cmd", "/C") } else { ("sh", "-c") };
    let child =
        Command::new(shell).args([flag, &command]).stdin(Stdio::null()).stdout(Stdio::piped()).spawn();
    let mut child = KillOnDrop(child.context("the shell for --token-command could not be started")?);
    let output = child.0.stdout.take().context("--token-command has no output")?.take(MAX_OUTPUT_BYTES);
    let text = tokio::task::spawn_blocking(move || std::io::read_to_string(output)).await?;
    loop {
        if let Some(status) = child.0.try_wait()? {
            ensure!(status.success(), "--token-command failed ({status})");
            return Ok(Token::new(text.context("--token-command must print text")?));
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
