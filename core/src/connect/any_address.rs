//! Connects to the first of a host's addresses that responds.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use crate::clock::{Clock, timeout};

/// How long to wait for a connection attempt before also trying the next address (RFC 8305).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Tries `addresses` in order, and returns the first socket that `open` connects. The attempts overlap, so that an
/// address that drops packets, as a dead node or broken IPv6 does, can't hide a working one. When an attempt fails, the
/// next one starts immediately.
///
/// `time_limit` is the timeout that the caller applies. If it is short, the attempts start sooner, so that each address
/// is tried. The caller supplies `open`, so that this crate needs no networking.
///
/// # Errors
/// Returns the last error if every attempt fails.
pub(super) async fn connect_to_any<S, F: Future<Output = io::Result<S>>>(
    addresses: Vec<SocketAddr>,
    clock: &dyn Clock,
    time_limit: Option<Duration>,
    open: impl Fn(SocketAddr) -> F,
) -> io::Result<S> {
    let mut remaining = addresses.into_iter();
    let count = u32::try_from(remaining.len()).unwrap_or(u32::MAX);
    let share = time_limit.and_then(|limit| limit.checked_div(count));
    let delay = share.map_or(ATTEMPT_DELAY, |share| share.min(ATTEMPT_DELAY));
    let mut attempts = FuturesUnordered::new();
    let mut last_error = io::ErrorKind::AddrNotAvailable.into();
    loop {
        attempts.extend(remaining.next().map(&open));
        let ended = match remaining.len() {
            0 => Some(attempts.next().await),
            _ => timeout(clock, delay, attempts.next()).await,
        };
        match ended {
            Some(Some(Ok(socket))) => return Ok(socket),
            Some(Some(Err(error))) => last_error = error,
            Some(None) => return Err(last_error),
            None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::SystemClock;

    #[tokio::test(start_paused = true)]
    async fn next_address_is_tried_immediately_after_a_refusal_and_after_a_delay_otherwise() {
        const REFUSES: u16 = 1;
        const DROPS: u16 = 2;
        const ACCEPTS: u16 = 3;
        let open = async |address: SocketAddr| match address.port() {
            REFUSES => Err(io::ErrorKind::ConnectionRefused.into()),
            DROPS => std::future::pending().await,
            port => Ok(port),
        };
        for (first, expected_wait) in [(REFUSES, Duration::ZERO), (DROPS, ATTEMPT_DELAY)] {
            let addresses = [first, ACCEPTS].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
            let began = tokio::time::Instant::now();
            assert_eq!(connect_to_any(addresses.into(), &SystemClock, None, open).await.unwrap(), ACCEPTS);
            assert_eq!(began.elapsed(), expected_wait);
        }
    }
}
