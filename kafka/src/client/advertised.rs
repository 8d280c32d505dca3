//! Checks that this host can reach an address that the cluster advertises. A client uses `bootstrap.servers` only to
//! learn those addresses.

use std::io;
use std::net::{TcpStream, ToSocketAddrs};
use std::sync::mpsc;
use std::time::Duration;

use einmal::check::Finding;

use crate::client::access_checks::CONNECTION;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A proxy without a broker behind it, such as Docker's for a published port, closes a connection within this time.
const CLOSE_TIME: Duration = Duration::from_millis(500);

/// Returns a failure if none of `addresses`, each a `host:port`, accepts a connection and keeps it open. It sends no
/// request, so a slow broker counts as reachable. This blocks.
pub(crate) fn failure(addresses: &[String]) -> Option<Finding> {
    let (sender, results) = mpsc::channel();
    for address in addresses {
        let address = address.clone();
        let sender = sender.clone();
        let attempt = move || sender.send(connect(&address).map_err(|error| format!("{address} ({error})")));
        // The attempts are concurrent, so that a broker that drops packets does not delay the others.
        std::thread::Builder::new().name("einmal-kafka-tcp".to_owned()).spawn(attempt).ok()?;
    }
    drop(sender);
    let mut errors = Vec::new();
    for result in results {
        let Err(error) = result else { return None };
        errors.push(error);
    }
    errors.sort();
    let found = format!(
        "a bootstrap server responds, but no advertised broker can be reached: {}",
        errors.join(", ")
    );
    let fix = "set the brokers' advertised.listeners to addresses that the worker can reach";
    (!errors.is_empty()).then(|| Finding::failed(CONNECTION, found, fix))
}

fn connect(address: &str) -> io::Result<()> {
    let mut result = Err(io::Error::other("the host has no address"));
    for resolved in address.to_socket_addrs()? {
        result = TcpStream::connect_timeout(&resolved, CONNECT_TIMEOUT).and_then(stays_open);
        if result.is_ok() {
            break;
        }
    }
    result
}

fn stays_open(socket: TcpStream) -> io::Result<()> {
    socket.set_read_timeout(Some(CLOSE_TIME))?;
    match socket.peek(&mut [0]) {
        Ok(0) => Err(io::Error::other("the connection was accepted, and closed immediately")),
        Err(error) if error.kind() == io::ErrorKind::ConnectionReset => Err(error),
        _ => Ok(()),
    }
}
