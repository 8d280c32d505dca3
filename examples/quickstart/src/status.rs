//! The worker's progress reports to its parent, which are one JSON line every few milliseconds.

use std::io::{BufRead, BufReader, Read};
use std::sync::{Arc, Mutex, PoisonError};

use serde::{Deserialize, Serialize};

/// The progress of one worker process.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Status {
    pub(crate) settled: u64,
    pub(crate) in_flight: u64,
    pub(crate) duplicate: u64,
    /// The time since the process's first delivery.
    pub(crate) active_ms: u64,
}

/// The most recent status of a worker, which a background thread updates.
#[derive(Clone, Debug, Default)]
pub(crate) struct LatestStatus(Arc<Mutex<Status>>);

impl LatestStatus {
    pub(crate) fn get(&self) -> Status {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts a thread that reads status lines until the pipe closes.
    pub(crate) fn follow(pipe: impl Read + Send + 'static) -> (Self, std::thread::JoinHandle<()>) {
        let latest = Self::default();
        let writer = latest.clone();
        let thread = std::thread::spawn(move || {
            for line in BufReader::new(pipe).lines().map_while(Result::ok) {
                if let Ok(status) = serde_json::from_str(&line) {
                    *writer.0.lock().unwrap_or_else(PoisonError::into_inner) = status;
                }
            }
        });
        (latest, thread)
    }
}
