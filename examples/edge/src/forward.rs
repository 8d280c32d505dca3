//! Where events go on to: a file, or a peer that knows by their keys what it has. Either way `send` returns when
//! the event is safe there, and waits for as long as that takes; meanwhile nothing more is taken in.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Result, bail};
use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::{mpsc, oneshot};

use crate::event::Event;

const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(15);
/// The most lines of one sync.
const BATCH: usize = 256;

/// A downstream's address.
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

/// The way to the one task that writes.
#[derive(Clone)]
pub(crate) struct Forward(mpsc::Sender<Outgoing>);

impl Forward {
    /// A file never grows beyond `max_file` bytes: who takes it away makes room.
    pub(crate) fn start(to: Downstream, max_file: u64) -> Self {
        let (sender, outgoing) = mpsc::channel(BATCH);
        match to {
            Downstream::File(path) => drop(tokio::spawn(append(path, max_file, outgoing))),
            Downstream::Tcp(address) => drop(tokio::spawn(deliver(address, outgoing))),
        }
        Self(sender)
    }

    /// Returns when it is safe. Dropped before, it may be there or not, and the next attempt sends it again.
    pub(crate) async fn send(&self, key: String, event: &Event) {
        let line = json!({"key": key, "sensor": event.sensor, "at": event.at, "value": event.value});
        let (confirm, confirmed) = oneshot::channel();
        let line = format!("{line}\n");
        let is_confirmed = match self.0.send(Outgoing { key, line, confirm }).await {
            Ok(()) => confirmed.await.is_ok(),
            Err(_) => false,
        };
        if !is_confirmed {
            // The writing task ends with the process only: the handler is about to be cut off as well.
            std::future::pending::<()>().await;
        }
    }
}

/// Appends batches, each synced once.
async fn append(path: PathBuf, max: u64, mut outgoing: mpsc::Receiver<Outgoing>) {
    let mut batch = Vec::new();
    while outgoing.recv_many(&mut batch, BATCH).await > 0 {
        let text: String = batch.iter().map(|outgoing| outgoing.line.as_str()).collect();
        loop {
            let (path, text) = (path.clone(), text.clone());
            match tokio::task::spawn_blocking(move || append_synced(&path, text.as_bytes(), max)).await {
                Ok(Ok(())) => break,
                Ok(Err(error)) => tracing::warn!(%error, "can't forward; trying again in {INITIAL_BACKOFF:?}"),
                Err(error) => tracing::error!(%error, "can't forward; trying again in {INITIAL_BACKOFF:?}"),
            }
            tokio::time::sleep(INITIAL_BACKOFF).await;
        }
        for Outgoing { confirm, .. } in batch.drain(..) {
            // Who no longer waits was cut off.
            let _ = confirm.send(());
        }
    }
}

/// Opened anew each time, so that the file can be taken away while this runs.
fn append_synced(path: &Path, text: &[u8], max: u64) -> io::Result<()> {
    use std::io::Write;
    let mut file = std::fs::OpenOptions::new().create(true).append(true).open(path)?;
    let len = file.metadata()?.len();
    if len > 0 && len + text.len() as u64 > max {
        return Err(io::Error::other("the file is full: take it away"));
    }
    // A write that was cut off by a crash must not run into the next line.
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
    Ok(last == [b'\n'])
}

/// So that a new file's name survives a power cut too.
pub(crate) fn sync_directory_of(path: &Path) -> io::Result<()> {
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    std::fs::File::open(directory.unwrap_or_else(|| Path::new(".")))?.sync_all()
}

/// Sends, and waits for the peer to say the key again when it has the event. What it has not said, it is sent
/// again after a reconnect, and knows by its key.
async fn deliver(address: String, mut outgoing: mpsc::Receiver<Outgoing>) {
    let (mut waiting, mut pause) = (VecDeque::new(), INITIAL_BACKOFF);
    loop {
        let problem = match TcpStream::connect(&address).await {
            Ok(stream) => {
                pause = INITIAL_BACKOFF;
                exchange(stream, &mut waiting, &mut outgoing).await.err()
            }
            Err(error) => Some(error),
        };
        let Some(problem) = problem else { return };
        tracing::warn!(%problem, "the downstream is gone; connecting again in {pause:?}");
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(MAX_BACKOFF);
    }
}

/// Ends well when nothing more will be sent.
async fn exchange(
    stream: TcpStream,
    waiting: &mut VecDeque<Outgoing>,
    outgoing: &mut mpsc::Receiver<Outgoing>,
) -> io::Result<()> {
    let (reader, mut writer): (OwnedReadHalf, OwnedWriteHalf) = stream.into_split();
    for old in &*waiting {
        writer.write_all(old.line.as_bytes()).await?;
    }
    let mut confirmations = BufReader::new(reader).lines();
    loop {
        tokio::select! {
            new = outgoing.recv(), if waiting.len() < BATCH => {
                let Some(new) = new else { return Ok(()) };
                // First remembered, then sent: a connection that breaks in between must not lose it.
                let line = new.line.clone();
                waiting.push_back(new);
                writer.write_all(line.as_bytes()).await?;
            }
            key = confirmations.next_line() => {
                let Some(key) = key? else { return Err(io::ErrorKind::UnexpectedEof.into()) };
                if let Some(at) = waiting.iter().position(|outgoing| outgoing.key == key)
                    && let Some(Outgoing { confirm, .. }) = waiting.remove(at)
                {
                    let _ = confirm.send(());
                }
            }
        }
    }
}
