//! Forwards events to a file, or to a TCP peer that deduplicates them by key.
//!
//! `send` returns only when the destination has stored the event, however long that takes. Meanwhile the worker
//! applies backpressure.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Result, bail};
use einmal::Backoff;
use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::{mpsc, oneshot};

use crate::event::Event;

const BACKOFF: Backoff = Backoff::doubling(Duration::from_secs(1), Duration::from_secs(15));
/// The maximum number of lines per fsync, or of unconfirmed lines on a connection.
const MAX_BATCH: usize = 256;

/// The destination of forwarded events.
#[derive(Clone, Debug)]
pub(crate) enum Downstream {
    File(PathBuf),
    Tcp(String),
}

impl FromStr for Downstream {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        Ok(match text.split_once(':') {
            Some(("file", path)) => Self::File(path.into()),
            Some(("tcp", address)) => Self::Tcp(address.to_owned()),
            _ => bail!("a downstream is file:PATH or tcp:HOST:PORT"),
        })
    }
}

struct Outgoing {
    key: String,
    line: String,
    confirm: oneshot::Sender<()>,
}

/// A handle to the single task that writes to the destination.
#[derive(Clone)]
pub(crate) struct Forward(mpsc::Sender<Outgoing>);

impl Forward {
    /// Starts the writer task. If the output file would grow beyond `max_file` bytes, forwarding waits until someone
    /// moves that file away.
    pub(crate) fn start(to: Downstream, max_file: u64) -> Self {
        let (sender, outgoing) = mpsc::channel(MAX_BATCH);
        match to {
            Downstream::File(path) => drop(tokio::spawn(append(path, max_file, outgoing))),
            Downstream::Tcp(address) => drop(tokio::spawn(deliver(address, outgoing))),
        }
        Self(sender)
    }

    /// Returns when the destination has stored the event. If the future is dropped earlier, the event may or may not
    /// arrive, and the next attempt sends it again.
    pub(crate) async fn send(&self, key: String, event: &Event) {
        let line = json!({"key": key, "sensor": event.sensor, "at": event.at, "value": event.value});
        let (confirm, confirmed) = oneshot::channel();
        let line = format!("{line}\n");
        let is_confirmed = match self.0.send(Outgoing { key, line, confirm }).await {
            Ok(()) => confirmed.await.is_ok(),
            Err(_) => false,
        };
        if !is_confirmed {
            // The writer task ends only with the process, so this handler is about to be cancelled too.
            std::future::pending::<()>().await;
        }
    }
}

/// Appends events to the file in batches, with one fsync per batch.
async fn append(path: PathBuf, max_bytes: u64, mut outgoing: mpsc::Receiver<Outgoing>) {
    let mut batch = Vec::new();
    while outgoing.recv_many(&mut batch, MAX_BATCH).await > 0 {
        let text: String = batch.iter().map(|outgoing| outgoing.line.as_str()).collect();
        loop {
            let path = path.clone();
            let text = text.clone();
            match tokio::task::spawn_blocking(move || append_synced(&path, text.as_bytes(), max_bytes)).await
            {
                Ok(Ok(())) => break,
                Ok(Err(error)) => {
                    tracing::warn!(%error, "could not forward events; retrying in {:?}", BACKOFF.initial)
                }
                Err(error) => {
                    tracing::error!(%error, "could not forward events; retrying in {:?}", BACKOFF.initial)
                }
            }
            tokio::time::sleep(BACKOFF.initial).await;
        }
        for Outgoing { confirm, .. } in batch.drain(..) {
            // The receiver is gone if its handler was cancelled.
            let _ = confirm.send(());
        }
    }
}

/// Appends and syncs `text`. The file is reopened each time, so that it can be moved away while the gateway runs.
fn append_synced(path: &Path, text: &[u8], max_bytes: u64) -> io::Result<()> {
    use std::io::Write;
    let mut file = std::fs::OpenOptions::new().create(true).append(true).open(path)?;
    let len = file.metadata()?.len();
    if len > 0 && len + text.len() as u64 > max_bytes {
        return Err(io::Error::other("the output file has reached --max-file: move it away to continue"));
    }
    // A line that a crash left incomplete must not merge with the next line.
    if len > 0 && !ends_with_newline(path)? {
        file.write_all(b"\n")?;
    }
    file.write_all(text)?;
    file.sync_data()?;
    if len == 0 {
        sync_directory_of(path)?;
    }
    Ok(())
}

fn ends_with_newline(path: &Path) -> io::Result<bool> {
    use std::io::{Read, Seek, SeekFrom};
    let mut file = std::fs::File::open(path)?;
    file.seek(SeekFrom::End(-1))?;
    let mut last = [0];
    file.read_exact(&mut last)?;
    Ok(last == *b"\n")
}

/// Syncs a file's directory, so that a new file's directory entry also survives a power loss.
pub(crate) fn sync_directory_of(path: &Path) -> io::Result<()> {
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    std::fs::File::open(directory.unwrap_or_else(|| Path::new(".")))?.sync_all()
}

/// Sends events to a TCP peer, which confirms each event by echoing its key. Unconfirmed events are resent after a
/// reconnect, and the peer deduplicates them by key.
async fn deliver(address: String, mut outgoing: mpsc::Receiver<Outgoing>) {
    let mut unconfirmed = VecDeque::new();
    let mut backoff = BACKOFF.initial;
    loop {
        let problem = match TcpStream::connect(&address).await {
            Ok(stream) => {
                backoff = BACKOFF.initial;
                exchange(stream, &mut unconfirmed, &mut outgoing).await.err()
            }
            Err(error) => Some(error),
        };
        let Some(problem) = problem else { return };
        tracing::warn!(%problem, "the downstream is disconnected; reconnecting in {backoff:?}");
        tokio::time::sleep(backoff).await;
        backoff = BACKOFF.after(backoff);
    }
}

/// Sends events and reads confirmations on one connection. Returns `Ok` when there are no more events to send.
async fn exchange(
    stream: TcpStream,
    unconfirmed: &mut VecDeque<Outgoing>,
    outgoing: &mut mpsc::Receiver<Outgoing>,
) -> io::Result<()> {
    let (reader, mut writer): (OwnedReadHalf, OwnedWriteHalf) = stream.into_split();
    for old in &*unconfirmed {
        writer.write_all(old.line.as_bytes()).await?;
    }
    let mut confirmations = BufReader::new(reader).lines();
    loop {
        tokio::select! {
            new = outgoing.recv(), if unconfirmed.len() < MAX_BATCH => {
                let Some(new) = new else { return Ok(()) };
                // Record the event before sending it, so that a broken connection cannot lose it.
                let line = new.line.clone();
                unconfirmed.push_back(new);
                writer.write_all(line.as_bytes()).await?;
            }
            key = confirmations.next_line() => {
                let Some(key) = key? else { return Err(io::ErrorKind::UnexpectedEof.into()) };
                if let Some(index) = unconfirmed.iter().position(|outgoing| outgoing.key == key)
                    && let Some(Outgoing { confirm, .. }) = unconfirmed.remove(index)
                {
                    let _ = confirm.send(());
                }
            }
        }
    }
}
