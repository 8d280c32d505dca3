//! Reads lines from the input, passes them to the worker, and sends acknowledgements back on a socket.
//!
//! A file or standard input is read once. A socket is reconnected whenever it closes. The device then resends its
//! unacknowledged lines, or simply its most recent lines.

use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use einmal::worker::{Ack, Assignment, Incoming};
use einmal::{Backoff, Delivery, Position};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::{mpsc, watch};

use crate::acks::{Acks, LineAck};
use crate::event;
use crate::lines::{Line, Lines};

/// The header that marks a truncated line. Its value is the original length.
pub(crate) const TRUNCATED_HEADER: &str = "cut-from";

const BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(200), Duration::from_secs(15));

/// A device's address.
#[derive(Clone, Debug)]
pub(crate) enum Device {
    Stdin,
    File(PathBuf),
    Tcp(String),
    Unix(PathBuf),
}

impl FromStr for Device {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        Ok(match text.split_once(':') {
            _ if text == "-" => Self::Stdin,
            Some(("file", path)) => Self::File(path.into()),
            Some(("tcp", address)) => Self::Tcp(address.to_owned()),
            Some(("unix", path)) => Self::Unix(path.into()),
            _ => bail!("a device is - (standard input), file:PATH, tcp:HOST:PORT or unix:PATH"),
        })
    }
}

trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// The channel that feeds the worker.
type Intake = mpsc::Sender<Incoming<LineAck>>;

impl Device {
    /// Sends lines to `intake` until the input ends. A socket never ends, because it is reconnected. For a file or
    /// standard input, returns the settlement state of its lines.
    ///
    /// Dropping the future loses nothing, because the device resends unsettled lines.
    pub(crate) async fn read(&self, intake: &Intake) -> Result<Option<Arc<Acks>>> {
        match self {
            Self::Stdin => read_to_end(tokio::io::stdin(), intake).await.map(Some),
            Self::File(path) => {
                let read = async { read_to_end(tokio::fs::File::open(path).await?, intake).await };
                read.await.map(Some).with_context(|| format!("could not read the file {}", path.display()))
            }
            Self::Tcp(_) | Self::Unix(_) => {
                self.read_with_reconnect(intake).await;
                Ok(None)
            }
        }
    }

    async fn read_with_reconnect(&self, intake: &Intake) {
        let mut backoff = BACKOFF.initial;
        while !intake.is_closed() {
            let ended = match self.connect().await {
                Ok(stream) => {
                    tracing::info!(device = ?self, "connected");
                    backoff = BACKOFF.initial;
                    serve_connection(stream, intake).await
                }
                Err(error) => Err(error),
            };
            let problem = ended.err().map(|error| format!("{error:#}"));
            tracing::warn!(problem, "the device is disconnected; reconnecting in {backoff:?}");
            tokio::time::sleep(backoff).await;
            backoff = BACKOFF.after(backoff);
        }
    }

    async fn connect(&self) -> Result<Box<dyn Duplex>> {
        Ok(match self {
            Self::Unix(path) => Box::new(UnixStream::connect(path).await?),
            Self::Tcp(address) => Box::new(TcpStream::connect(address).await?),
            Self::Stdin | Self::File(_) => bail!("the device is not a socket"),
        })
    }
}

/// Reads a file or standard input, where no acknowledgements can be sent.
async fn read_to_end(reader: impl AsyncRead + Unpin, intake: &Intake) -> Result<Arc<Acks>> {
    let (acks, _) = Acks::new();
    read_lines(Lines::from_file(reader).await?, &acks, intake).await?;
    Ok(acks)
}

/// Reads lines and sends acknowledgements until the device disconnects.
async fn serve_connection(stream: Box<dyn Duplex>, intake: &Intake) -> Result<()> {
    let (reader, writer) = tokio::io::split(stream);
    let (acks, settled_count) = Acks::new();
    tokio::select! {
        ended = read_lines(Lines::from_socket(reader), &acks, intake) => ended,
        ended = send_acks(writer, settled_count) => ended,
    }
}

async fn read_lines(
    mut lines: Lines<impl AsyncRead + Unpin>,
    acks: &Arc<Acks>,
    intake: &Intake,
) -> Result<()> {
    while let Some(line) = lines.next().await? {
        if line.is_blank() {
            acks.line().settle();
            continue;
        }
        // `send` waits while the worker is at a limit, which applies backpressure to the device.
        let incoming =
            Incoming { delivery: delivery(line), assignment: Assignment::default(), ack: acks.line() };
        intake.send(incoming).await.context("the worker has stopped")?;
    }
    Ok(())
}

fn delivery(line: Line) -> Delivery {
    let sensor = event::sensor_of(&line.bytes).map(Bytes::from);
    let headers =
        line.is_truncated().then(|| (TRUNCATED_HEADER.into(), Some(Bytes::from(line.len.to_string()))));
    let position = Position::in_queue("device");
    let payload = Some(Bytes::from(line.bytes));
    Delivery::new(position, payload).with_key(sensor).with_headers(headers.into_iter().collect())
}

/// Sends the settled count whenever it changes. If the device reads slowly, intermediate counts are skipped.
async fn send_acks(
    mut writer: impl AsyncWrite + Unpin,
    mut settled_count: watch::Receiver<u64>,
) -> Result<()> {
    while settled_count.changed().await.is_ok() {
        let settled = *settled_count.borrow_and_update();
        if settled > 0 {
            writer.write_all(format!("{{\"settled\":{settled}}}\n").as_bytes()).await?;
        }
    }
    Ok(())
}
