//! Moves on to a host's next address after a failed handshake. An address that accepts connections and never responds,
//! such as a proxy without a server behind it, would otherwise win every connection attempt.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use super::any_address::connect_to_any;
use crate::clock::Clock;

const MAX_FAILED: usize = 256;
/// After this time an address has its old position again, because the next one may respond only to refuse.
const FORGET_AFTER: Duration = Duration::from_secs(300);

/// The addresses at which a handshake has failed, with the latest last. All clients of the process share the list, so
/// that only the first waits for its timeout. It decides only the order of addresses, and excludes none.
static FAILED: Mutex<VecDeque<(SocketAddr, Instant)>> = Mutex::new(VecDeque::new());

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Opens the socket for a handshake, and notes which address has accepted it.
#[derive(Clone, Debug, Default)]
pub struct Dialer {
    /// The addresses that [`try_each_address`] has tried already.
    excluded: Vec<SocketAddr>,
    accepted: Arc<Mutex<Option<Accepted>>>,
}

#[derive(Clone, Copy, Debug)]
struct Accepted {
    address: SocketAddr,
    /// Whether the host has addresses that are still to be tried.
    has_untried: bool,
}

impl Dialer {
    /// Returns the first socket that `open` connects. The attempts overlap, and the addresses at which a handshake
    /// has failed come last. `time_limit` is the timeout that the caller applies.
    ///
    /// # Errors
    /// Returns the last error if no address accepts the connection.
    pub async fn connect<S, F: Future<Output = io::Result<S>>>(
        &self,
        mut addresses: Vec<SocketAddr>,
        clock: &dyn Clock,
        time_limit: Option<Duration>,
        open: impl Fn(SocketAddr) -> F,
    ) -> io::Result<S> {
        self.arrange(&mut addresses);
        let first = addresses.first().copied();
        let has_untried = addresses.iter().any(|address| Some(*address) != first);
        let open = move |address: SocketAddr| with_address(open(address), address);
        let (socket, address) = connect_to_any(addresses, clock, time_limit, open).await?;
        *lock(&self.accepted) = Some(Accepted { address, has_untried });
        Ok(socket)
    }

    /// Begins a handshake on the socket that this dialer will open.
    #[must_use]
    pub fn handshake(&self) -> Handshake<'_> {
        Handshake { dialer: self, has_succeeded: false }
    }

    fn arrange(&self, addresses: &mut Vec<SocketAddr>) {
        addresses.retain(|address| !self.excluded.contains(address));
        let mut failed = lock(&FAILED);
        failed.retain(|(_, failed_at)| failed_at.elapsed() < FORGET_AFTER);
        addresses.sort_by_key(|address| failed.iter().position(|(other, _)| other == address));
    }

    fn accepted(&self) -> Option<Accepted> {
        *lock(&self.accepted)
    }
}

async fn with_address<S, F: Future<Output = io::Result<S>>>(
    opening: F,
    address: SocketAddr,
) -> io::Result<(S, SocketAddr)> {
    Ok((opening.await?, address))
}

/// A handshake in progress. Dropping it counts as a failure, because a caller's timeout can end it.
#[derive(Debug)]
pub struct Handshake<'a> {
    dialer: &'a Dialer,
    has_succeeded: bool,
}

impl Handshake<'_> {
    /// Records that the server has responded.
    pub fn succeed(mut self) {
        self.has_succeeded = true;
    }
}

impl Drop for Handshake<'_> {
    fn drop(&mut self) {
        if self.has_succeeded {
            return;
        }
        let Some(Accepted { address, .. }) = self.dialer.accepted() else { return };
        let mut failed = lock(&FAILED);
        failed.retain(|(other, _)| *other != address);
        if failed.len() >= MAX_FAILED {
            failed.pop_front();
        }
        failed.push_back((address, Instant::now()));
    }
}

/// Calls `open`, which connects with the dialer and does a handshake under its own timeout. While `needs_next` is true
/// of the result, it calls `open` again for the host's other addresses.
///
/// It returns the result of the last address that accepted a connection, which says more than a refused connection.
pub async fn try_each_address<T, F: Future<Output = T>>(
    open: impl Fn(Dialer) -> F,
    needs_next: fn(&T) -> bool,
) -> T {
    let mut excluded = Vec::new();
    let mut previous = None;
    loop {
        let dialer = Dialer { excluded: excluded.clone(), accepted: Arc::default() };
        let handshake = dialer.handshake();
        let result = open(dialer.clone()).await;
        if !needs_next(&result) {
            handshake.succeed();
            return result;
        }
        drop(handshake);
        let Some(accepted) = dialer.accepted() else { return previous.unwrap_or(result) };
        if !accepted.has_untried {
            return result;
        }
        excluded.push(accepted.address);
        previous = Some(result);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::clock::SystemClock;

    const SILENT: u16 = 1;
    const WORKS: u16 = 2;
    const REFUSES: u16 = 3;

    /// Opens no real socket. Each test has its own `host`, because the process shares the failed addresses.
    async fn dial(dialer: &Dialer, host: u8, ports: [u16; 2]) -> io::Result<u16> {
        let addresses = ports.map(|port| SocketAddr::from(([127, 0, 2, host], port)));
        let open = |address: SocketAddr| {
            std::future::ready(match address.port() {
                REFUSES => Err(io::Error::from(io::ErrorKind::ConnectionRefused)),
                port => Ok(port),
            })
        };
        dialer.connect(addresses.into(), &SystemClock, None, open).await
    }

    async fn log_in(dialer: Dialer, host: u8, ports: [u16; 2]) -> Result<u16, io::ErrorKind> {
        match dial(&dialer, host, ports).await {
            Ok(SILENT) => Err(io::ErrorKind::TimedOut),
            result => result.map_err(|error| error.kind()),
        }
    }

    #[tokio::test]
    async fn failed_handshake_moves_on_and_the_next_connection_skips_its_address() {
        let result = try_each_address(|dialer| log_in(dialer, 1, [SILENT, WORKS]), Result::is_err).await;
        assert_eq!(result, Ok(WORKS));
        assert_eq!(dial(&Dialer::default(), 1, [SILENT, WORKS]).await.unwrap(), WORKS);
    }

    #[tokio::test]
    async fn refused_connection_does_not_hide_the_error_of_a_handshake() {
        let result = try_each_address(|dialer| log_in(dialer, 2, [SILENT, REFUSES]), Result::is_err).await;
        assert_eq!(result, Err(io::ErrorKind::TimedOut));
    }

    #[tokio::test]
    async fn cancelled_handshake_makes_the_next_connection_begin_at_the_next_address() {
        let hangs = |dialer: Dialer| async move {
            assert_eq!(dial(&dialer, 3, [SILENT, WORKS]).await.unwrap(), SILENT);
            std::future::pending::<()>().await;
        };
        assert!(try_each_address(hangs, |_| false).now_or_never().is_none());
        assert_eq!(dial(&Dialer::default(), 3, [SILENT, WORKS]).await.unwrap(), WORKS);
    }
}
