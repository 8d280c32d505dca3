//! A minimal HTTP load generator. It runs on one thread, and does the same work for every server under test.

use std::cell::Cell;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use einmal_bench::now;
use einmal_bench::tracker::message_id_for;
use futures_util::future::try_join_all;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// The throughput and latency that the clients observed.
#[derive(Clone, Debug, Default)]
pub(crate) struct LoadResult {
    pub(crate) responses: u64,
    pub(crate) seconds: f64,
    pub(crate) p50_us: f64,
    pub(crate) p99_us: f64,
}

/// The sequence of idempotency keys, which all clients share.
pub(crate) struct Keys {
    next: Cell<u64>,
    count: u64,
    /// `None` if every key is sent once. Otherwise the keys repeat, and the value is whether the server must replay
    /// stored responses.
    expects_replay: Option<bool>,
}

const CREATED: &[u8] = b"HTTP/1.1 201";

impl Keys {
    /// Returns `count` keys, each of which is sent once.
    pub(crate) const fn fresh(count: u64) -> Self {
        Self { next: Cell::new(0), count, expects_replay: None }
    }

    /// Returns an endless cycle over the first `count` keys.
    pub(crate) const fn known(count: u64, expects_replay: bool) -> Self {
        Self { next: Cell::new(0), count, expects_replay: Some(expects_replay) }
    }

    fn take(&self) -> Option<u64> {
        let key = self.next.get();
        let key = if key == self.count { self.expects_replay.map(|_| 0)? } else { key };
        self.next.set(key + 1);
        Some(key)
    }
}

/// Keep-alive connections, each with one request in flight at a time.
pub(crate) struct Clients(Vec<Client>);

impl Clients {
    pub(crate) async fn connect(server: SocketAddr, connections: usize) -> Result<Self> {
        let mut clients = Vec::with_capacity(connections);
        for _ in 0..connections {
            clients.push(Client::connect(server).await?);
        }
        Ok(Self(clients))
    }

    /// Sends requests for the given time, or until no key is left. Requests in flight are completed.
    pub(crate) async fn run(&mut self, keys: &Keys, time: Duration) -> Result<LoadResult> {
        let began = now();
        // All clients run concurrently on this thread.
        let times = try_join_all(self.0.iter_mut().map(|client| client.run(keys, began, time))).await?;
        let seconds = began.elapsed().as_secs_f64();
        let mut times: Vec<u32> = times.into_iter().flatten().collect();
        times.sort_unstable();
        let percentile =
            |percent: usize| times.get(times.len() * percent / 100).map_or(0.0, |time| f64::from(*time));
        Ok(LoadResult {
            responses: times.len() as u64,
            seconds,
            p50_us: percentile(50),
            p99_us: percentile(99),
        })
    }
}

struct Client {
    stream: TcpStream,
    request: Vec<u8>,
    /// The offsets of the key in the request: in the header, and in the body.
    key_offsets: [usize; 2],
    response: Vec<u8>,
}

impl Client {
    async fn connect(server: SocketAddr) -> Result<Self> {
        let stream = TcpStream::connect(server).await?;
        stream.set_nodelay(true)?;
        let key = message_id_for(0);
        let body = format!(r#"{{"payment":"{key}","amount":1250,"currency":"EUR"}}"#);
        let request = format!(
            "POST /payments HTTP/1.1\r\nhost: bench\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\
             idempotency-key: {key}\r\n\r\n{body}",
            body.len()
        );
        let mut key_offsets = request.match_indices(&key).map(|(offset, _)| offset);
        let mut offset = || key_offsets.next().context("the request template does not contain the key twice");
        let key_offsets = [offset()?, offset()?];
        Ok(Self { stream, request: request.into_bytes(), key_offsets, response: vec![0; 4096] })
    }

    /// Returns the latency of each request in microseconds.
    async fn run(&mut self, keys: &Keys, began: Instant, time: Duration) -> Result<Vec<u32>> {
        let (mut times, mut sent) = (Vec::new(), now());
        while sent - began < time {
            let Some(key) = keys.take() else { break };
            let replayed = self.send(key).await?;
            ensure!(
                replayed == keys.expects_replay.unwrap_or(false),
                "key {key}: unexpected replay status {replayed}"
            );
            let received = now();
            times.push(u32::try_from((received - sent).as_micros()).unwrap_or(u32::MAX));
            sent = received;
        }
        Ok(times)
    }

    /// Sends one request, and returns whether the response was a replay.
    async fn send(&mut self, key: u64) -> Result<bool> {
        let digits = message_id_for(key);
        for offset in self.key_offsets {
            let offset = self
                .request
                .get_mut(offset..offset + digits.len())
                .context("the key does not fit into the request")?;
            offset.copy_from_slice(digits.as_bytes());
        }
        self.stream.write_all(&self.request).await?;
        let mut len = 0;
        loop {
            let free = self
                .response
                .get_mut(len..)
                .filter(|free| !free.is_empty())
                .context("the response is too long")?;
            let read = self.stream.read(free).await?;
            ensure!(read > 0, "the server has closed the connection");
            len += read;
            if let Some(replayed) = parse_response(self.response.get(..len).unwrap_or_default())? {
                return Ok(replayed);
            }
        }
    }
}

/// Sends a `GET` request on a new connection, and returns the response body.
pub(crate) async fn get(server: SocketAddr, path: &str) -> Result<Vec<u8>> {
    let mut stream = TcpStream::connect(server).await?;
    let request = format!("GET {path} HTTP/1.1\r\nhost: bench\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response).await?;
    let end = response
        .windows(4)
        .position(|window| window == b"\r\n\r\n")
        .context("the response has no end of headers")?;
    Ok(response.split_off(end + 4))
}

/// Returns whether a response is a replay, or `None` if it is incomplete. Fails unless its status is 201.
fn parse_response(response: &[u8]) -> Result<Option<bool>> {
    let (mut head, mut length, mut replayed) = (0, 0, false);
    for line in response.split(|byte| *byte == b'\n') {
        if head == 0 && !line.starts_with(CREATED) && line.len() > 12 {
            bail!("unexpected status line: {}", String::from_utf8_lossy(line));
        }
        head += line.len() + 1;
        match line {
            b"\r" => return Ok((response.len() >= head + length).then_some(replayed)),
            _ if line.starts_with(b"content-length: ") => {
                let digits = line.iter().filter(|byte| byte.is_ascii_digit());
                length = digits.fold(0, |length, digit| length * 10 + usize::from(digit - b'0'));
            }
            _ => replayed |= line.starts_with(b"idempotent-replayed"),
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_is_complete_only_with_its_last_byte() {
        let response = b"HTTP/1.1 201 Created\r\nidempotent-replayed: true\r\ncontent-length: 2\r\n\r\n{}";
        for len in 0..response.len() {
            assert_eq!(parse_response(&response[..len]).unwrap(), None, "{len}");
        }
        assert_eq!(parse_response(response).unwrap(), Some(true));
        assert!(parse_response(b"HTTP/1.1 503 Service Unavailable\r\n").is_err());
    }
}
