//! A TCP proxy that injects network faults between a client and its broker or database. It needs the feature `tokio`.
//!
//! The [`Proxy`] can reset or silence connections, refuse new ones, stall or discard bytes, and close one direction only. A
//! connection that stalls or discards bytes looks healthy to both sides, which is the fault that clients handle worst.
//!
//! For faults that depend on the protocol, such as losing the response to one kind of request, implement a [`Hook`].

mod tripwire;

use std::io::{Error, ErrorKind, Result};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

pub use self::tripwire::Tripwire;

/// One direction of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// From the client to the broker or database.
    ToBroker,
    /// From the broker or database to the client.
    ToClient,
}

/// What the proxy does with the bytes of one direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Flow {
    /// Forwards the bytes.
    #[default]
    Forward,
    /// Leaves the bytes in the proxy and in the socket buffers until the flow is `Forward` again. The end of the stream is
    /// delayed too.
    Stall,
    /// Reads and discards the bytes. The end of the stream is still forwarded.
    Swallow,
}

/// Inspects, changes, delays or drops the frames of one connection. See [`Proxy::start_with_hook`].
pub trait Hook: Send + Sync + 'static {
    /// Returns the length of the first frame in `buffer`, or `None` if more bytes are needed to know it.
    ///
    /// `buffer` is never empty, and the length must not be zero. By default, the bytes of each read are one frame.
    fn frame_len(&self, _direction: Direction, buffer: &[u8]) -> Option<usize> {
        Some(buffer.len())
    }

    /// Decides what happens to a complete frame. Later frames of the same direction wait until this returns.
    fn on_frame(&self, direction: Direction, frame: &mut Vec<u8>) -> impl Future<Output = Action> + Send;
}

/// A [`Hook`]'s decision about a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Forwards the frame, with any changes that the hook made.
    Forward,
    /// Drops the frame and keeps the connection open.
    Discard,
    /// Drops the frame and closes the connection on both sides.
    Close,
    /// Drops the frame and [silences](Proxy::silence) the connection.
    Silence,
}

/// The hook of a proxy that knows no protocol.
struct ForwardAll;

impl Hook for ForwardAll {
    async fn on_frame(&self, _: Direction, _: &mut Vec<u8>) -> Action {
        Action::Forward
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct PerDirection<T> {
    to_broker: T,
    to_client: T,
}

impl<T> PerDirection<T> {
    fn get(&self, direction: Direction) -> &T {
        match direction {
            Direction::ToBroker => &self.to_broker,
            Direction::ToClient => &self.to_client,
        }
    }

    fn get_mut(&mut self, direction: Direction) -> &mut T {
        match direction {
            Direction::ToBroker => &mut self.to_broker,
            Direction::ToClient => &mut self.to_client,
        }
    }
}

/// The faults that are currently injected.
#[derive(Clone, Copy, Debug, Default)]
struct Faults {
    refuse_new: bool,
    flow: PerDirection<Flow>,
    /// The number of half-closes so far. A connection closes a direction if this number changes during its lifetime.
    half_closes: PerDirection<u64>,
}

/// The settings and counters that a [`Proxy`] shares with its tasks.
#[derive(Debug, Default)]
struct ProxyState {
    upstream: watch::Sender<String>,
    faults: watch::Sender<Faults>,
    /// Each call of [`Proxy::cut`] cancels and replaces this token.
    cut: watch::Sender<CancellationToken>,
    /// Each call of [`Proxy::silence`] cancels and replaces this token.
    silence: watch::Sender<CancellationToken>,
    silent: AtomicU64,
    accepted: AtomicU64,
    refused: AtomicU64,
    open: watch::Sender<u64>,
    forwarded: PerDirection<AtomicU64>,
    swallowed: AtomicU64,
}

/// A running proxy. Dropping it closes the listener and all connections.
#[derive(Debug)]
pub struct Proxy {
    address: SocketAddr,
    state: Arc<ProxyState>,
    stop: CancellationToken,
}

impl Proxy {
    /// Listens on a free loopback port, and connects each client to `upstream`, given as `host:port`.
    ///
    /// # Errors
    /// If there is no free port.
    pub async fn start(upstream: impl Into<String>) -> Result<Self> {
        Self::start_with_hook(upstream, |_| ForwardAll).await
    }

    /// Starts a proxy that passes all traffic through a [`Hook`]. It calls `new_hook` for each connection, with the
    /// proxy's own address.
    ///
    /// # Errors
    /// If there is no free port.
    pub async fn start_with_hook<H: Hook>(
        upstream: impl Into<String>,
        mut new_hook: impl FnMut(SocketAddr) -> H + Send + 'static,
    ) -> Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = listener.local_addr()?;
        let proxy = Self { address, state: Arc::default(), stop: CancellationToken::new() };
        proxy.set_upstream(upstream);
        let accept = accept(listener, Arc::clone(&proxy.state), move || new_hook(address));
        tokio::spawn(proxy.stop.clone().run_until_cancelled_owned(accept));
        Ok(proxy)
    }

    /// Returns the address that clients connect to.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Sends new connections to another `host:port`, like a changed DNS record. Open connections are not affected.
    pub fn set_upstream(&self, upstream: impl Into<String>) {
        self.state.upstream.send_replace(upstream.into());
    }

    /// Resets ("cuts") every open connection on both sides. New connections are still accepted.
    pub fn cut(&self) {
        self.state.cut.send_replace(CancellationToken::new()).cancel();
    }

    /// Simulates a failover without a reset: every open connection loses its server, but stays open for its client,
    /// which never gets another byte. New connections work.
    pub fn silence(&self) {
        self.state.silence.send_replace(CancellationToken::new()).cancel();
    }

    /// Returns the number of silenced connections that their clients have not closed yet.
    #[must_use]
    pub fn silent(&self) -> u64 {
        self.state.silent.load(Ordering::SeqCst)
    }

    /// Resets new connections until [`Proxy::resume`] is called. Open connections are not affected.
    pub fn refuse_new(&self) {
        self.state.faults.send_modify(|faults| faults.refuse_new = true);
    }

    /// Simulates a server that is down: resets all open connections and refuses new ones.
    pub fn down(&self) {
        self.refuse_new();
        self.cut();
    }

    /// Sets what happens to the bytes of one direction, on open and new connections.
    pub fn set(&self, direction: Direction, flow: Flow) {
        self.state.faults.send_modify(|faults| *faults.flow.get_mut(direction) = flow);
    }

    /// Stalls both directions. The sockets stay open.
    pub fn stall(&self) {
        let flow = PerDirection { to_broker: Flow::Stall, to_client: Flow::Stall };
        self.state.faults.send_modify(|faults| faults.flow = flow);
    }

    /// Closes one direction of every open connection. The other direction stays open.
    pub fn half_close(&self, direction: Direction) {
        self.state.faults.send_modify(|faults| *faults.half_closes.get_mut(direction) += 1);
    }

    /// Accepts new connections and forwards both directions again. Half-closed connections stay half-closed.
    pub fn resume(&self) {
        self.state.faults.send_modify(|faults| {
            faults.refuse_new = false;
            faults.flow = PerDirection::default();
        });
    }

    /// Returns the number of connections that were accepted and not refused.
    #[must_use]
    pub fn accepted(&self) -> u64 {
        self.state.accepted.load(Ordering::SeqCst)
    }

    /// Returns the number of connections that were refused.
    #[must_use]
    pub fn refused(&self) -> u64 {
        self.state.refused.load(Ordering::SeqCst)
    }

    /// Returns the number of open connections.
    #[must_use]
    pub fn open(&self) -> u64 {
        *self.state.open.borrow()
    }

    /// Waits until exactly `count` connections are open.
    pub async fn wait_for_open(&self, count: u64) {
        // This can't fail, because `self` holds the sender.
        let _ = self.state.open.subscribe().wait_for(|open| *open == count).await;
    }

    /// Returns the number of bytes that were forwarded in one direction.
    #[must_use]
    pub fn forwarded(&self, direction: Direction) -> u64 {
        self.state.forwarded.get(direction).load(Ordering::SeqCst)
    }

    /// Returns the number of bytes that [`Flow::Swallow`] discarded.
    #[must_use]
    pub fn swallowed(&self) -> u64 {
        self.state.swallowed.load(Ordering::SeqCst)
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.stop.cancel();
        self.cut();
    }
}

async fn accept<H: Hook>(listener: TcpListener, state: Arc<ProxyState>, mut new_hook: impl FnMut() -> H) {
    // This task owns the connections, so that none of them outlives the proxy.
    let mut connections = JoinSet::new();
    loop {
        // Accepting fails if the client has already disconnected, which is no reason to stop.
        let Ok((client, _)) = listener.accept().await else {
            tokio::task::yield_now().await;
            continue;
        };
        while connections.try_join_next().is_some() {}
        let faults = *state.faults.borrow();
        if faults.refuse_new {
            // Closing the listener instead would let another process take the port.
            state.refused.fetch_add(1, Ordering::SeqCst);
            reset(client);
            continue;
        }
        state.accepted.fetch_add(1, Ordering::SeqCst);
        state.open.send_modify(|open| *open += 1);
        let (cut, silence) = (state.cut.borrow().clone(), state.silence.borrow().clone());
        let connection = Connection {
            state: Arc::clone(&state),
            hook: new_hook(),
            initial_half_closes: faults.half_closes,
        };
        connections.spawn(connection.run(client, cut, silence));
    }
}

/// One proxied connection. It counts as open until it is dropped.
struct Connection<H> {
    state: Arc<ProxyState>,
    hook: H,
    initial_half_closes: PerDirection<u64>,
}

impl<H> Drop for Connection<H> {
    fn drop(&mut self) {
        self.state.open.send_modify(|open| *open = open.saturating_sub(1));
    }
}

/// The reason why a connection ends before both directions have reached the end of their stream.
enum Abort {
    Io,
    ClosedByHook,
    Silenced,
}

impl From<Error> for Abort {
    fn from(_: Error) -> Self {
        Self::Io
    }
}

impl<H: Hook> Connection<H> {
    async fn run(self, mut client: TcpStream, cut: CancellationToken, silence: CancellationToken) {
        let upstream = self.state.upstream.borrow().clone();
        let Some(Ok(mut broker)) = cut.run_until_cancelled(TcpStream::connect(upstream)).await else {
            return reset(client);
        };
        // Brokers exchange small messages, which Nagle's algorithm would delay.
        let _ = (client.set_nodelay(true), broker.set_nodelay(true));
        let ((from_client, to_client), (from_broker, to_broker)) = (client.split(), broker.split());
        let both_directions = async {
            tokio::try_join!(
                self.copy(from_client, to_broker, Direction::ToBroker),
                self.copy(from_broker, to_client, Direction::ToClient),
            )
        };
        match cut.run_until_cancelled(silence.run_until_cancelled(both_directions)).await {
            None | Some(Some(Err(Abort::Io))) => {
                reset(client);
                reset(broker);
            }
            Some(None | Some(Err(Abort::Silenced))) => {
                drop(broker);
                self.state.silent.fetch_add(1, Ordering::SeqCst);
                cut.run_until_cancelled(tokio::io::copy(&mut client, &mut tokio::io::sink())).await;
                self.state.silent.fetch_sub(1, Ordering::SeqCst);
            }
            Some(Some(_)) => {}
        }
    }

    /// Copies one direction until its stream ends or it is half-closed.
    async fn copy(
        &self,
        mut from: ReadHalf<'_>,
        mut to: WriteHalf<'_>,
        direction: Direction,
    ) -> std::result::Result<(), Abort> {
        let mut faults = self.state.faults.subscribe();
        let (mut chunk, mut buffer) = (vec![0; 64 * 1024], Vec::new());
        while self.wait_while_stalled(&mut faults, direction).await?.is_some() {
            let len = tokio::select! {
                biased;
                // Check new faults before reading. Cancelling the read loses no bytes.
                _ = faults.changed() => continue,
                len = from.read(&mut chunk) => len?,
            };
            // A stall that began during the read also delays these bytes, or the end of the stream.
            match self.wait_while_stalled(&mut faults, direction).await? {
                None => break,
                Some(_) if len == 0 => break,
                Some(Flow::Swallow) => add_bytes(&self.state.swallowed, len),
                Some(_) => buffer.extend_from_slice(chunk.get(..len).unwrap_or_default()),
            }
            while let Some(mut frame) = self.take_frame(direction, &mut buffer) {
                match self.hook.on_frame(direction, &mut frame).await {
                    Action::Forward => {
                        to.write_all(&frame).await?;
                        add_bytes(self.state.forwarded.get(direction), frame.len());
                    }
                    Action::Discard => {}
                    Action::Close => return Err(Abort::ClosedByHook),
                    Action::Silence => return Err(Abort::Silenced),
                }
            }
        }
        Ok(to.shutdown().await?)
    }

    /// Removes the first frame from `buffer`, if that frame is complete.
    fn take_frame(&self, direction: Direction, buffer: &mut Vec<u8>) -> Option<Vec<u8>> {
        if buffer.is_empty() {
            return None;
        }
        let len = self.hook.frame_len(direction, buffer).filter(|len| *len <= buffer.len())?;
        let rest = buffer.split_off(len);
        Some(std::mem::replace(buffer, rest))
    }

    /// Returns the flow of `direction` as soon as it is not stalled, or `None` if the direction was half-closed.
    async fn wait_while_stalled(
        &self,
        faults: &mut watch::Receiver<Faults>,
        direction: Direction,
    ) -> Result<Option<Flow>> {
        let is_closed =
            |faults: &Faults| faults.half_closes.get(direction) != self.initial_half_closes.get(direction);
        let faults = faults
            .wait_for(|faults| is_closed(faults) || *faults.flow.get(direction) != Flow::Stall)
            .await
            .map_err(|_| Error::from(ErrorKind::ConnectionAborted))?;
        Ok((!is_closed(&faults)).then(|| *faults.flow.get(direction)))
    }
}

fn add_bytes(counter: &AtomicU64, len: usize) {
    counter.fetch_add(u64::try_from(len).unwrap_or(u64::MAX), Ordering::SeqCst);
}

/// Closes `stream` with a TCP reset instead of an orderly shutdown.
fn reset(stream: TcpStream) {
    // If this fails, the close is an orderly one, and a test that depends on the reset fails.
    let _ = stream.set_zero_linger();
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Treats each line as a frame, and takes its action from the line's first byte.
    struct LineHook;

    impl Hook for LineHook {
        fn frame_len(&self, _: Direction, buffer: &[u8]) -> Option<usize> {
            Some(buffer.iter().position(|byte| *byte == b'\n')? + 1)
        }

        async fn on_frame(&self, _: Direction, frame: &mut Vec<u8>) -> Action {
            frame.make_ascii_uppercase();
            match frame[0] {
                b'D' => Action::Discard,
                b'C' => Action::Close,
                _ => Action::Forward,
            }
        }
    }

    #[tokio::test]
    async fn hook_changes_discards_and_closes_on_whole_frames() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let upstream = listener.local_addr().unwrap().to_string();
        let proxy = Proxy::start_with_hook(upstream, |_| LineHook).await.unwrap();
        let mut client = TcpStream::connect(proxy.address()).await.unwrap();
        let (mut server, _) = listener.accept().await.unwrap();

        client.write_all(b"one\ndiscard\ntw").await.unwrap();
        let mut first = [0; 4];
        server.read_exact(&mut first).await.unwrap();
        assert_eq!(&first, b"ONE\n");

        client.write_all(b"o\nclose\n").await.unwrap();
        let mut rest = String::new();
        server.read_to_string(&mut rest).await.unwrap();
        assert_eq!(rest, "TWO\n");
        assert_eq!(client.read(&mut first).await.unwrap(), 0);
    }
}
