//! A child process that does not outlive its test.

use std::fs;
use std::io::{Error, Result};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use crate::wait::Wait;

/// A child process that is killed when it is dropped.
#[derive(Debug)]
pub(crate) struct Process(pub(crate) Child);

impl Process {
    /// Starts a server with its output in the file `log`, and waits until the output contains `ready`.
    pub(crate) fn start(command: &mut Command, log: &Path, ready: &str) -> Result<Self> {
        let file = fs::File::create(log)?;
        let mut process = Self(command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file).spawn()?);
        let output = || fs::read_to_string(log).unwrap_or_default();
        let mut wait = Wait::new("the server to start", Duration::from_secs(60));
        while !output().contains(ready) {
            if process.0.try_wait()?.is_some() || wait.block().is_err() {
                let program = command.get_program().display();
                return Err(Error::other(format!("{program} did not start: {}", output())));
            }
        }
        Ok(process)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = (self.0.kill(), self.0.wait());
    }
}
