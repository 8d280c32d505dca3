//! Checks that this host can reach the addresses that the cluster advertises. A client uses `bootstrap.servers` only to
//! learn those addresses.

use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::sync::mpsc;
use std::time::Duration;

use einmal::check::Finding;

use crate::client::access_checks::CONNECTION;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// A proxy without a broker behind it, such as Docker's for a published port, closes a connection within this time.
const CLOSE_TIME: Duration = Duration::from_millis(500);
/// An `ApiVersions` request, which needs no login: its length, API key, version, correlation ID and client ID.
const API_VERSIONS: &[u8] = b"\0\0\0\x10\0\x12\0\0\0\0\0\0\0\x06einmal";

pub(crate) const FIX: &str = "set the brokers' advertised.listeners to addresses that the worker can reach";

/// Why a broker can't be reached.
enum Fault {
    NoConnection(io::Error),
    /// The connection stays open, but the request gets no response.
    Silent,
}

/// Returns a warning for each of `addresses`, each a `host:port`, that can't be reached, or an error if none can. An
/// encrypted listener gets no request, which it would count as a failed authentication. This blocks.
pub(crate) fn check(addresses: &[String], is_encrypted: bool) -> Result<Vec<Finding>, Finding> {
    let mut faults = Vec::new();
    let mut is_any_silent = false;
    for (address, fault) in probe_all(addresses, is_encrypted) {
        is_any_silent |= matches!(fault, Fault::Silent);
        faults.push(match fault {
            Fault::NoConnection(error) => format!("{address} ({error})"),
            Fault::Silent => {
                format!("{address} (it accepts connections, but did not respond within {RESPONSE_TIMEOUT:?})")
            }
        });
    }
    faults.sort();
    if faults.is_empty() || faults.len() < addresses.len() {
        let fix = format!("check that the broker is running, and {FIX}");
        let warning = |fault: &String| {
            Finding::warning(CONNECTION, format!("an advertised broker can't be reached: {fault}"), &fix)
        };
        return Ok(faults.iter().map(warning).collect());
    }
    let found = format!(
        "a bootstrap server responds, but no advertised broker can be reached: {}",
        faults.join(", ")
    );
    // A silent broker may only be overloaded.
    Err(if is_any_silent {
        Finding::unreachable(found, FIX)
    } else {
        Finding::failed(CONNECTION, found, FIX)
    })
}

/// The probes are concurrent, so that a broker that drops packets does not delay the others.
fn probe_all(addresses: &[String], is_encrypted: bool) -> Vec<(String, Fault)> {
    let (sender, faults) = mpsc::channel();
    for address in addresses {
        let address = address.clone();
        let sender = sender.clone();
        let attempt = move || {
            if let Err(fault) = probe(&address, is_encrypted) {
                let _ = sender.send((address, fault));
            }
        };
        // A broker that could not be probed is not reported as unreachable.
        let _ = std::thread::Builder::new().name("einmal-kafka-tcp".to_owned()).spawn(attempt);
    }
    drop(sender);
    faults.into_iter().collect()
}

fn probe(address: &str, is_encrypted: bool) -> Result<(), Fault> {
    let mut fault = Fault::NoConnection(io::Error::other("the host has no address"));
    for resolved in address.to_socket_addrs().map_err(Fault::NoConnection)? {
        match TcpStream::connect_timeout(&resolved, CONNECT_TIMEOUT).and_then(stays_open) {
            Ok(socket) if !is_encrypted && is_silent(&socket) => fault = Fault::Silent,
            Ok(_) => return Ok(()),
            Err(_) if matches!(fault, Fault::Silent) => {}
            Err(error) => fault = Fault::NoConnection(error),
        }
    }
    Err(fault)
}

fn stays_open(socket: TcpStream) -> io::Result<TcpStream> {
    socket.set_read_timeout(Some(CLOSE_TIME))?;
    match socket.peek(&mut [0]) {
        Ok(0) => Err(io::Error::other("the connection was accepted, and closed immediately")),
        Err(error) if error.kind() == io::ErrorKind::ConnectionReset => Err(error),
        _ => Ok(socket),
    }
}

fn is_silent(socket: &TcpStream) -> bool {
    let is_timeout =
        |error: io::Error| matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut);
    await_response(socket).is_err_and(is_timeout)
}

fn await_response(mut socket: &TcpStream) -> io::Result<usize> {
    socket.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    socket.write_all(API_VERSIONS)?;
    // Closing a socket with unread bytes would reset the connection, which a broker may log.
    socket.read(&mut [0; 4096])
}
