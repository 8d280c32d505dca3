//! Ports for servers that listen later, and not all the time.

use std::hash::{BuildHasher, RandomState};
use std::io::{Error, Result};
use std::net::{Ipv4Addr, TcpListener};
use std::sync::{Mutex, PoisonError};

/// Below those that the system gives to clients: none of these may sit on one while its server is away.
const FIRST: u16 = 20_000;
const COUNT: u16 = 6_000;

/// A port on loopback that nobody listens on. Nobody else gets it from here while this process lives, though its
/// server may start late, or be away for a while.
///
/// # Errors
/// When there is none.
pub fn free_port() -> Result<u16> {
    static RESERVATIONS: Mutex<Vec<TcpListener>> = Mutex::new(Vec::new());
    let listen = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok();
    let random = RandomState::new();
    let ports = (0..COUNT).map(|nth| random.hash_one(nth) % u64::from(COUNT));
    for port in ports.filter_map(|port| Some(FIRST + u16::try_from(port).ok()?)) {
        // Whoever has a port listens on the one so far above it.
        let Some(reservation) = listen(port + COUNT) else { continue };
        if listen(port).is_some() {
            RESERVATIONS.lock().unwrap_or_else(PoisonError::into_inner).push(reservation);
            return Ok(port);
        }
    }
    Err(Error::other("no free port on loopback"))
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn reserved_port_is_not_returned_again() {
        let ports: HashSet<u16> = (0..200).map(|_| free_port().unwrap()).collect();
        assert_eq!(ports.len(), 200);
        assert!(ports.iter().all(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_ok()));
    }
}
