//! Imitates the network between a service and its databases, with a proxy that delays and counts requests.
//!
//! It uses threads, because Tokio's timer rounds up to a millisecond. Pipelined requests share their delay, and count
//! as one round trip.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use einmal_services::Url;

use crate::now;

/// The counts are the sums over all databases.
#[derive(Debug)]
pub struct Network {
    delay: Duration,
    round_trips: AtomicU64,
    connections: AtomicU32,
}

impl Network {
    /// Creates a network that adds `delay` to each round trip.
    #[must_use]
    pub fn new(delay: Duration) -> Arc<Self> {
        Arc::new(Self { delay, round_trips: 0.into(), connections: 0.into() })
    }

    /// Returns the round trips so far and the open connections, or `None` if there is no proxy.
    #[must_use]
    pub fn counts(&self) -> Option<(u64, u32)> {
        (!self.delay.is_zero()).then(|| (self.round_trips.load(SeqCst), self.connections.load(SeqCst)))
    }

    /// Returns the URL of a proxy for the local server at `url`. Without a delay, it returns `url`.
    ///
    /// # Errors
    /// Fails if the URL has no port, or the proxy cannot listen.
    pub fn proxy(self: &Arc<Self>, url: String) -> Result<String> {
        if self.delay.is_zero() {
            return Ok(url);
        }
        let port = Url::parse(&url).and_then(|url| url.port).context("the server's URL has no port")?;
        let (listener, network) = (TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?, Arc::clone(self));
        let proxied = url.replace(&format!(":{port}/"), &format!(":{}/", listener.local_addr()?.port()));
        thread::spawn(move || {
            for client in listener.incoming() {
                let network = Arc::clone(&network);
                thread::spawn(move || {
                    if let Err(error) = client.and_then(|client| network.forward(&client, port)) {
                        eprintln!("the proxy dropped a connection: {error}");
                    }
                });
            }
        });
        Ok(proxied)
    }

    fn forward(&self, mut client: &TcpStream, port: u16) -> std::io::Result<()> {
        let mut server = &TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        let (has_response, (sender, requests)) =
            (&AtomicBool::new(true), mpsc::channel::<(Instant, Vec<u8>)>());
        self.connections.fetch_add(1, SeqCst);
        thread::scope(|scope| {
            scope.spawn(move || {
                for (due, request) in requests {
                    thread::sleep(due.saturating_duration_since(now()));
                    if server.write_all(&request).is_err() {
                        break;
                    }
                }
                server.shutdown(Shutdown::Both).ok();
            });
            scope.spawn(move || {
                read_while(server, |response| {
                    has_response.store(true, SeqCst);
                    client.write_all(response).is_ok()
                });
                client.shutdown(Shutdown::Both).ok();
            });
            read_while(client, move |request| {
                self.round_trips.fetch_add(has_response.swap(false, SeqCst).into(), SeqCst);
                sender.send((now() + self.delay, request.to_vec())).is_ok()
            });
        });
        self.connections.fetch_sub(1, SeqCst);
        Ok(())
    }
}

/// Passes the bytes of `stream` to `forward`, until the stream ends or `forward` returns `false`.
fn read_while(mut stream: &TcpStream, mut forward: impl FnMut(&[u8]) -> bool) {
    let mut buffer = vec![0; 64 << 10];
    while let Ok(length @ 1..) = stream.read(&mut buffer)
        && buffer.get(..length).is_some_and(&mut forward)
    {}
}
