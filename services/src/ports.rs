//! Reserves ports for test servers that start later, or that are stopped and restarted.

use std::hash::{BuildHasher, RandomState};
use std::io::{Error, Result};
use std::net::{Ipv4Addr, TcpListener};
use std::sync::{Mutex, PoisonError};

/// The start of the port range. The range is below the ephemeral ports, so that no client socket takes a server's
/// port while the server is down.
const FIRST_PORT: u16 = 20_000;
const PORT_COUNT: u16 = 6_000;

/// Reserves an unused loopback port. As long as this process lives, no other call in any process returns the same
/// port, even while nothing listens on it.
///
/// # Errors
/// If no port is free.
pub fn free_port() -> Result<u16> {
    static RESERVATIONS: Mutex<Vec<TcpListener>> = Mutex::new(Vec::new());
    let listen = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok();
    let random = RandomState::new();
    let ports = (0..PORT_COUNT).map(|nth| random.hash_one(nth) % u64::from(PORT_COUNT));
    for port in ports.filter_map(|port| Some(FIRST_PORT + u16::try_from(port).ok()?)) {
        // A process reserves a port by listening on the port that is `PORT_COUNT` higher.
        let Some(reservation) = listen(port + PORT_COUNT) else { continue };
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
