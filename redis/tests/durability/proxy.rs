//! Stands between a store and its server, and stops at a command.

use std::io::Result;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal_redis::{RedisConfig, RedisStore};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::tcp::OwnedReadHalf;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;

use crate::common::Node;
use crate::tools::connect;

/// What becomes of the command at which it has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    Sent,
    /// The connection ends in its place.
    Cut,
    /// It runs, and the connection ends in place of its answer.
    Unanswered,
}

struct Stop {
    command: &'static str,
    after: usize,
    reached: oneshot::Sender<oneshot::Sender<Fate>>,
}

#[derive(Clone, Default)]
pub(crate) struct Proxy(Arc<Mutex<Option<Stop>>>);

impl Proxy {
    /// With a store that goes through it.
    pub(crate) async fn before(node: &Node) -> (Self, RedisStore) {
        let (listener, port) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), node.server.port);
        let (address, proxy) = (format!("redis://{}", listener.local_addr().unwrap()), Self::default());
        let serving = proxy.clone();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(serving.clone().serve(client, port));
            }
        });
        (proxy, connect(RedisConfig::builder(address).timeout(Duration::from_secs(60))).await.unwrap())
    }

    /// Lets so many of `command` pass, and stops at the next. Then it gives what that one's fate is sent to.
    pub(crate) fn stop_at(
        &self,
        command: &'static str,
        after: usize,
    ) -> oneshot::Receiver<oneshot::Sender<Fate>> {
        let (reached, stopped) = oneshot::channel();
        *self.0.lock().unwrap() = Some(Stop { command, after, reached });
        stopped
    }

    /// Runs `call`, and loses the answer of its first script.
    pub(crate) async fn losing_an_answer<T>(&self, call: impl Future<Output = T>) -> T {
        let stopped = self.stop_at("EVALSHA", 0);
        tokio::join!(call, async { stopped.await.unwrap().send(Fate::Unanswered).unwrap() }).0
    }

    async fn fate(&self, command: &str) -> Fate {
        let is_due = |stop: &mut Stop| {
            let is_meant = stop.command == command;
            let is_due = is_meant && stop.after == 0;
            stop.after = stop.after.saturating_sub(is_meant.into());
            is_due
        };
        let Some(stop) = self.0.lock().unwrap().take_if(is_due) else { return Fate::Sent };
        let (decide, decided) = oneshot::channel();
        stop.reached.send(decide).unwrap();
        decided.await.unwrap()
    }

    async fn serve(self, client: TcpStream, port: u16) -> Result<()> {
        let server = TcpStream::connect(("127.0.0.1", port)).await?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        let ((asked, mut to_client), (mut answers, mut to_server)) =
            (client.into_split(), server.into_split());
        let loses = AtomicBool::new(false);
        let there = async {
            let mut asked = BufReader::new(asked);
            while let Some((command, bytes)) = next_command(&mut asked).await {
                match self.fate(&command).await {
                    Fate::Cut => break,
                    Fate::Unanswered => loses.store(true, Ordering::Relaxed),
                    Fate::Sent => {}
                }
                to_server.write_all(&bytes).await?;
            }
            Ok(())
        };
        let back = async {
            let mut bytes = vec![0; 1 << 16];
            loop {
                let len = answers.read(&mut bytes).await?;
                if len == 0 || loses.load(Ordering::Relaxed) {
                    return Ok(());
                }
                to_client.write_all(&bytes[..len]).await?;
            }
        };
        tokio::select! {
            ended = there => ended,
            ended = back => ended,
        }
    }
}

/// Its name, and all its bytes.
async fn next_command(stream: &mut BufReader<OwnedReadHalf>) -> Option<(String, Vec<u8>)> {
    let (mut bytes, mut name) = (Vec::new(), None);
    for _ in 0..next_count(stream, &mut bytes).await? {
        let mut word = vec![0; next_count(stream, &mut bytes).await? + 2];
        stream.read_exact(&mut word).await.ok()?;
        name.get_or_insert_with(|| String::from_utf8_lossy(&word).trim_end().to_owned());
        bytes.extend(word);
    }
    Some((name?, bytes))
}

async fn next_count(stream: &mut BufReader<OwnedReadHalf>, bytes: &mut Vec<u8>) -> Option<usize> {
    let mut line = String::new();
    stream.read_line(&mut line).await.ok()?;
    bytes.extend(line.as_bytes());
    line.get(1..)?.trim_end().parse().ok()
}
