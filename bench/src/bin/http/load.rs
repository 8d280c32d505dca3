//! The clients: as little work as can be, on one thread, and the same for every subject.

use std::cell::Cell;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use einmal_bench::now;
use einmal_bench::witness::id_of;
use futures_util::future::try_join_all;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// What the clients saw in their time.
#[derive(Clone, Debug, Default)]
pub(crate) struct Told {
    pub(crate) answered: u64,
    pub(crate) seconds: f64,
    pub(crate) p50_us: f64,
    pub(crate) p99_us: f64,
}

/// Which keys are sent, whichever client sends them.
pub(crate) struct Keys {
    next: Cell<u64>,
    of: u64,
    /// They begin again when all were sent, and each answer must be the stored one if this says so.
    again: Option<bool>,
    /// How each answer must begin.
    status: &'static [u8],
    /// So many a second, where clients don't send as soon as they have an answer.
    rate: Option<u32>,
}

const CREATED: &[u8] = b"HTTP/1.1 201";

impl Keys {
    /// So many, each once.
    pub(crate) const fn fresh(of: u64) -> Self {
        Self { next: Cell::new(0), of, again: None, status: CREATED, rate: None }
    }

    /// Each once, and answered by 202.
    pub(crate) const fn accepted() -> Self {
        Self { next: Cell::new(0), of: u64::MAX, again: None, status: b"HTTP/1.1 202", rate: None }
    }

    /// The first so many again and again.
    pub(crate) const fn known(of: u64, replayed: bool) -> Self {
        Self { next: Cell::new(0), of, again: Some(replayed), status: CREATED, rate: None }
    }

    pub(crate) const fn at(mut self, rate: Option<u32>) -> Self {
        self.rate = rate;
        self
    }

    fn take(&self) -> Option<u64> {
        let key = self.next.get();
        let key = if key == self.of { self.again.map(|_| 0)? } else { key };
        self.next.set(key + 1);
        Some(key)
    }
}

/// Connections that stay, each with one request at a time.
pub(crate) struct Clients(Vec<Client>);

impl Clients {
    pub(crate) async fn connect(server: SocketAddr, connections: usize) -> Result<Self> {
        let mut clients = Vec::with_capacity(connections);
        for _ in 0..connections {
            clients.push(Client::connect(server).await?);
        }
        Ok(Self(clients))
    }

    /// Sends requests for so long, or until there is no key left. Each that was begun is finished.
    pub(crate) async fn run(&mut self, keys: &Keys, time: Duration) -> Result<Told> {
        let (began, first) = (now(), keys.next.get());
        // All at once on this thread: what one of them waits for, the others use.
        let times =
            try_join_all(self.0.iter_mut().map(|client| client.run(keys, (began, first), time))).await?;
        let seconds = began.elapsed().as_secs_f64();
        let mut times: Vec<u32> = times.into_iter().flatten().collect();
        times.sort_unstable();
        let at = |percent: usize| times.get(times.len() * percent / 100).map_or(0.0, |time| f64::from(*time));
        Ok(Told { answered: times.len() as u64, seconds, p50_us: at(50), p99_us: at(99) })
    }
}

struct Client {
    stream: TcpStream,
    request: Vec<u8>,
    /// Where the key is in the request: in its header, and in its body.
    places: [usize; 2],
    answer: Vec<u8>,
}

impl Client {
    async fn connect(server: SocketAddr) -> Result<Self> {
        let stream = TcpStream::connect(server).await?;
        stream.set_nodelay(true)?;
        let key = id_of(0);
        let body = format!(r#"{{"payment":"{key}","amount":1250,"currency":"EUR"}}"#);
        let request = format!(
            "POST /payments HTTP/1.1\r\nhost: bench\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\
             idempotency-key: {key}\r\n\r\n{body}",
            body.len()
        );
        let mut places = request.match_indices(&key).map(|(at, _)| at);
        let mut place = || places.next().context("the request has no place for its key");
        let places = [place()?, place()?];
        Ok(Self { stream, request: request.into_bytes(), places, answer: vec![0; 4096] })
    }

    /// The time of each request, in microseconds.
    async fn run(&mut self, keys: &Keys, (began, first): (Instant, u64), time: Duration) -> Result<Vec<u32>> {
        let (mut times, mut sent) = (Vec::new(), now());
        while sent - began < time {
            let Some(key) = keys.take() else { break };
            if let Some(rate) = keys.rate {
                let due = began + Duration::from_secs(key - first) / rate;
                tokio::time::sleep_until(due.into()).await;
                sent = now();
            }
            let replayed = self.ask(key, keys.status).await?;
            ensure!(replayed == keys.again.unwrap_or(false), "key {key}: replayed is {replayed}");
            let answered = now();
            times.push(u32::try_from((answered - sent).as_micros()).unwrap_or(u32::MAX));
            sent = answered;
        }
        Ok(times)
    }

    /// Whether the answer was the stored one.
    async fn ask(&mut self, key: u64, status: &[u8]) -> Result<bool> {
        let digits = id_of(key);
        for place in self.places {
            let place = self.request.get_mut(place..place + digits.len()).context("no place for the key")?;
            place.copy_from_slice(digits.as_bytes());
        }
        self.stream.write_all(&self.request).await?;
        let mut len = 0;
        loop {
            let free = self.answer.get_mut(len..).filter(|free| !free.is_empty()).context("a long answer")?;
            let read = self.stream.read(free).await?;
            ensure!(read > 0, "the server has closed the connection");
            len += read;
            if let Some(replayed) = whole(self.answer.get(..len).unwrap_or_default(), status)? {
                return Ok(replayed);
            }
        }
    }
}

/// The body of an answer to `GET`, on a connection of its own.
pub(crate) async fn get(server: SocketAddr, path: &str) -> Result<Vec<u8>> {
    let mut stream = TcpStream::connect(server).await?;
    let request = format!("GET {path} HTTP/1.1\r\nhost: bench\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).await?;
    let end =
        answer.windows(4).position(|window| window == b"\r\n\r\n").context("an answer without an end")?;
    Ok(answer.split_off(end + 4))
}

/// `None` while it is not all there.
fn whole(answer: &[u8], status: &[u8]) -> Result<Option<bool>> {
    let (mut head, mut length, mut replayed) = (0, 0, false);
    for line in answer.split(|byte| *byte == b'\n') {
        if head == 0 && !line.starts_with(status) && line.len() > 12 {
            bail!("an answer begins with {}", String::from_utf8_lossy(line));
        }
        head += line.len() + 1;
        match line {
            b"\r" => return Ok((answer.len() >= head + length).then_some(replayed)),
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
    fn an_answer_is_whole_with_its_last_byte() {
        let answer = b"HTTP/1.1 201 Created\r\nidempotent-replayed: true\r\ncontent-length: 2\r\n\r\n{}";
        for len in 0..answer.len() {
            assert_eq!(whole(&answer[..len], CREATED).unwrap(), None, "{len}");
        }
        assert_eq!(whole(answer, CREATED).unwrap(), Some(true));
        assert!(whole(b"HTTP/1.1 503 Service Unavailable\r\n", CREATED).is_err());
    }
}
