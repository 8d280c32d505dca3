//! Records the started services in `target/services/state.json`, so that a later task can stop them.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result};
use einmal_services::Service;
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};

use super::process::Process;
use super::{interrupt, process};

/// Where a service runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Host {
    Docker,
    Programs,
}

/// A service that a task has started or is starting.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Entry {
    pub(super) host: Host,
    /// Whether the service has responded. The entry is saved before the first process starts, so `false` can mean
    /// that the task was killed.
    pub(super) ready: bool,
    pub(super) address: String,
    pub(super) version: String,
    /// The task that stops the service when it ends. `None` if `services up` started the service.
    pub(super) owner: Option<Process>,
    pub(super) processes: Vec<Process>,
    pub(super) container: Option<String>,
}

impl Entry {
    pub(super) fn new(host: Host, owner: Option<Process>) -> Self {
        Self {
            host,
            ready: false,
            address: String::new(),
            version: String::new(),
            owner,
            processes: Vec::new(),
            container: None,
        }
    }
}

/// The contents of the state file.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ServiceRegistry {
    /// The directory with one data directory for each service.
    pub(super) dir: Option<PathBuf>,
    /// An apt-get process that was running when the file was saved.
    pub(super) installer: Option<Process>,
    services: BTreeMap<String, Entry>,
    #[serde(skip)]
    file: PathBuf,
}

/// Returns the directory of the files that outlive a task: the state file, the logs and caches.
pub(super) fn folder(root: &Path) -> PathBuf {
    root.join("target").join("services")
}

impl ServiceRegistry {
    pub(super) fn load(root: &Path) -> Result<Self> {
        let file = folder(root).join("state.json");
        let mut state = match fs::read(&file) {
            Ok(text) => serde_json::from_slice(&text).with_context(|| {
                format!("cannot read {}; was it written by another version of xtask?", file.display())
            })?,
            Err(error) if error.kind() == ErrorKind::NotFound => Self::default(),
            Err(error) => return Err(error).with_context(|| file.display().to_string()),
        };
        state.file = file;
        Ok(state)
    }

    /// Saves the file atomically, so that a killed task leaves either the old or the new state.
    pub(super) fn save(&self) -> Result<()> {
        let next = self.file.with_extension("json.next");
        fs::write(&next, serde_json::to_vec_pretty(self)?).with_context(|| next.display().to_string())?;
        fs::rename(&next, &self.file).with_context(|| self.file.display().to_string())
    }

    pub(super) fn get(&self, service: Service) -> Option<&Entry> {
        self.services.get(service.name())
    }

    pub(super) fn get_mut(&mut self, service: Service) -> Option<&mut Entry> {
        self.services.get_mut(service.name())
    }

    pub(super) fn set(&mut self, service: Service, entry: Entry) -> Result<()> {
        self.services.insert(service.name().to_owned(), entry);
        self.save()
    }

    /// Returns the data directory, and creates it if necessary.
    pub(super) fn dir(&mut self) -> Result<PathBuf> {
        self.dir_in(&std::env::temp_dir())
    }

    /// Like `dir`, but creates the directory in `parent`.
    pub(super) fn dir_in(&mut self, parent: &Path) -> Result<PathBuf> {
        if let Some(dir) = self.dir.as_ref().filter(|dir| dir.is_dir()) {
            return Ok(dir.clone());
        }
        let dir = tempfile::Builder::new().prefix("einmal-services-").tempdir_in(parent)?.keep();
        // A database may run as another user, who must be able to traverse the directory.
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o711))?;
        self.dir = Some(dir.clone());
        self.save()?;
        Ok(dir)
    }

    /// Stops a service, and removes its entry and its data.
    pub(super) fn stop(&mut self, service: Service) -> Result<()> {
        let Some(entry) = self.get(service).cloned() else {
            return Ok(());
        };
        if let Some(dir) = self.dir.clone() {
            let data = dir.join(service.name());
            process::stop(&entry.processes, &data)?;
            match fs::remove_dir_all(&data) {
                Err(error) if error.kind() != ErrorKind::NotFound => {
                    return Err(error).with_context(|| data.display().to_string());
                }
                _ => {}
            }
        }
        if entry.host == Host::Docker {
            let others = self.services.iter().filter(|(name, _)| *name != service.name());
            let keep: Vec<_> = others.filter_map(|(_, entry)| entry.container.clone()).collect();
            super::docker::remove(entry.container.as_deref(), self.dir.as_deref(), &keep)?;
        }
        self.services.remove(service.name());
        self.save()?;
        self.clear_when_empty()
    }

    /// Removes the state file and the data directory if nothing is running. The logs remain.
    pub(super) fn clear_when_empty(&mut self) -> Result<()> {
        if !self.services.is_empty() || self.installer.is_some() {
            return Ok(());
        }
        if let Some(dir) = self.dir.take() {
            match fs::remove_dir_all(&dir) {
                Err(error) if error.kind() != ErrorKind::NotFound => {
                    return Err(error).with_context(|| dir.display().to_string());
                }
                _ => {}
            }
        }
        match fs::remove_file(&self.file) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                Err(error).with_context(|| self.file.display().to_string())
            }
            _ => Ok(()),
        }
    }
}

/// A file lock that is held while services are started or stopped. The OS releases it if the task dies.
#[derive(Debug)]
pub(super) struct Lock(#[allow(dead_code, reason = "the file only has to stay open")] File);

impl Lock {
    pub(super) fn take(root: &Path) -> Result<Self> {
        let folder = folder(root);
        fs::create_dir_all(folder.join("logs")).with_context(|| folder.display().to_string())?;
        let path = folder.join("lock");
        let file = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .open(&path)
            .with_context(|| path.display().to_string())?;
        let mut is_announced = false;
        while flock(&file, FlockOperation::NonBlockingLockExclusive).is_err() {
            interrupt::check()?;
            if !is_announced {
                eprintln!("waiting for another task that starts or stops services");
                is_announced = true;
            }
            sleep(Duration::from_millis(100));
        }
        Ok(Self(file))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_survives_a_reload_and_is_removed_with_the_last_service() {
        let root = tempfile::tempdir().unwrap();
        let _lock = Lock::take(root.path()).unwrap();
        let mut state = ServiceRegistry::load(root.path()).unwrap();
        assert!(state.get(Service::Redis).is_none());
        let dir = state.dir().unwrap();
        fs::create_dir(dir.join("redis")).unwrap();
        let entry = Entry::new(Host::Programs, Process::current());
        state.set(Service::Redis, entry.clone()).unwrap();
        state.set(Service::Kafka, entry.clone()).unwrap();

        let mut again = ServiceRegistry::load(root.path()).unwrap();
        assert_eq!(again, state);
        again.stop(Service::Redis).unwrap();
        assert!(!dir.join("redis").exists());
        assert_eq!(again.get(Service::Kafka), Some(&entry));
        again.stop(Service::Kafka).unwrap();
        assert!(!dir.exists());
        assert!(!folder(root.path()).join("state.json").exists());
        again.stop(Service::Kafka).unwrap();
    }

    #[test]
    fn corrupt_state_file_is_an_error() {
        let root = tempfile::tempdir().unwrap();
        let _lock = Lock::take(root.path()).unwrap();
        fs::write(folder(root.path()).join("state.json"), "{").unwrap();
        ServiceRegistry::load(root.path()).unwrap_err();
    }
}
