//! Provides services for the duration of one task.

use std::path::{Path, PathBuf};

use anyhow::Result;
use einmal_services::Service;

use super::process::Process;
use super::report::Report;
use super::state::{Lock, ServiceRegistry};
use super::{Provider, StartOptions, bring_up, interrupt};

/// The services of a task. Those that the session started are stopped when it ends or is dropped.
#[derive(Debug)]
pub(crate) struct Session {
    root: PathBuf,
    owner: Option<Process>,
    report: Report,
}

impl Session {
    /// Finds or starts the services. If the list is empty, nothing is probed, started or installed.
    pub(crate) fn begin(root: &Path, services: &[Service], from: Provider) -> Result<Self> {
        Self::begin_with(
            root,
            StartOptions { services, from, install: true, in_memory: false, owner: Process::current() },
        )
    }

    /// Like `begin`, but the services store their data in memory.
    pub(crate) fn for_tests(root: &Path, services: &[Service], install: bool) -> Result<Self> {
        Self::begin_with(
            root,
            StartOptions {
                services,
                from: Provider::Any,
                install,
                in_memory: true,
                owner: Process::current(),
            },
        )
    }

    fn begin_with(root: &Path, options: StartOptions<'_>) -> Result<Self> {
        let mut session = Self { root: root.to_path_buf(), owner: None, report: Report::default() };
        if !options.services.is_empty() {
            interrupt::catch()?;
            // Set the owner first, so that a start that fails halfway is cleaned up too.
            session.owner.clone_from(&options.owner);
            session.report = bring_up(root, &options)?;
        }
        Ok(session)
    }

    pub(crate) fn report(&self) -> &Report {
        &self.report
    }

    /// Stops the services that this task started. Those that `services up` started keep running.
    pub(crate) fn end(&mut self) -> Result<()> {
        let Some(owner) = self.owner.take() else {
            return Ok(());
        };
        let _lock = Lock::take(&self.root)?;
        let mut state = ServiceRegistry::load(&self.root)?;
        super::stop(&mut state, &Service::ALL, |entry| entry.owner.as_ref() == Some(&owner))
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        if let Err(error) = self.end() {
            eprintln!("error: {error:#}");
        }
    }
}
