//! A durable file of JSON lines. An append returns when its line is on disk, and concurrent appends share one fsync.

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::Path;

use anyhow::{Context, Result};
use serde::Serialize;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

/// The maximum number of lines that wait for the disk. At the limit, handlers wait to enqueue their lines.
const QUEUE_CAPACITY: usize = 1_024;

struct WriteRequest {
    line: Vec<u8>,
    done: oneshot::Sender<()>,
}

/// Appends lines to a file from a dedicated thread.
#[derive(Clone, Debug)]
pub struct Ledger {
    requests: mpsc::Sender<WriteRequest>,
    broken: CancellationToken,
}

impl Ledger {
    /// Opens the file, and creates it if it does not exist.
    pub fn open(path: &Path) -> Result<Self> {
        let open = || {
            let mut file = OpenOptions::new().read(true).append(true).create(true).open(path)?;
            terminate_last_line(&mut file)?;
            // A new file's directory entry is durable only after the directory is synced.
            let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
            File::open(folder.unwrap_or(Path::new(".")))?.sync_all()?;
            Ok::<_, io::Error>(file)
        };
        let mut file = open().with_context(|| format!("could not open the ledger {}", path.display()))?;
        let (requests, mut waiting) = mpsc::channel(QUEUE_CAPACITY);
        let broken = CancellationToken::new();
        let on_failure = broken.clone();
        std::thread::Builder::new().name("ledger".to_owned()).spawn(move || {
            if let Err(error) = write_all(&mut file, &mut waiting) {
                tracing::error!(%error, "the ledger can't be written; the worker stops");
                on_failure.cancel();
            }
        })?;
        Ok(Self { requests, broken })
    }

    /// Appends a line, and waits until it is on the disk.
    pub async fn append<T: Serialize>(&self, booking: &T) -> io::Result<()> {
        let mut line = serde_json::to_vec(booking)?;
        line.push(b'\n');
        let (done, written) = oneshot::channel();
        let broken = |_| io::Error::other("the ledger can't be written");
        self.requests
            .send(WriteRequest { line, done })
            .await
            .map_err(|_| io::Error::other("the ledger is closed"))?;
        written.await.map_err(broken)
    }

    /// Returns a token that is cancelled when a write has failed. The file's state is then unknown, so nothing more
    /// is booked.
    pub fn broken(&self) -> &CancellationToken {
        &self.broken
    }
}

/// Writes and syncs lines in batches. On an error, the dropped requests and channel signal the failure to the
/// callers.
fn write_all(file: &mut File, waiting: &mut mpsc::Receiver<WriteRequest>) -> io::Result<()> {
    let mut requests = Vec::new();
    while waiting.blocking_recv_many(&mut requests, QUEUE_CAPACITY) > 0 {
        let lines = requests.iter().map(|request| request.line.as_slice()).collect::<Vec<_>>().concat();
        file.write_all(&lines)?;
        file.sync_data()?;
        for request in requests.drain(..) {
            // The receiver is gone if its handler was cancelled. The line remains in the file.
            let _ = request.done.send(());
        }
    }
    Ok(())
}

/// Appends a newline if a power loss left an incomplete last line, so that it does not corrupt the next line.
fn terminate_last_line(file: &mut File) -> io::Result<()> {
    if file.metadata()?.len() == 0 {
        return Ok(());
    }
    file.seek(SeekFrom::End(-1))?;
    let mut last = [0];
    file.read_exact(&mut last)?;
    if last == *b"\n" { Ok(()) } else { file.write_all(b"\n") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn appended_lines_are_written_after_a_torn_last_line() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("ledger");
        std::fs::write(&path, "\"half").unwrap();
        let ledger = Ledger::open(&path).unwrap();
        for number in 0..3 {
            ledger.append(&number).await.unwrap();
        }
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "\"half\n0\n1\n2\n");
        assert!(!ledger.broken().is_cancelled());
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn appends_fail_after_a_failed_write() {
        // Every write to `/dev/full` fails as if the disk were full.
        let mut file = OpenOptions::new().write(true).open("/dev/full").unwrap();
        let (requests, mut waiting) = mpsc::channel(QUEUE_CAPACITY);
        let ledger = Ledger { requests, broken: CancellationToken::new() };
        let writer = std::thread::spawn(move || write_all(&mut file, &mut waiting));
        assert!(ledger.append(&1).await.is_err());
        assert!(writer.join().unwrap().is_err());
        assert!(ledger.append(&2).await.is_err());
    }
}
