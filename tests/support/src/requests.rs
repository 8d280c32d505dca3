//! A TCP proxy that records the requests of a client, so that a test can count its round trips.
//!
//! It knows no protocol. A request is everything that a client sends until the server next responds on that connection,
//! so pipelined statements are one request.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use einmal_services::proxy::{Action, Direction, Hook, Proxy};

/// The requests of all connections, in the order in which they began.
type Requests = Arc<Mutex<Vec<Vec<u8>>>>;

/// A running proxy. Dropping it closes its connections.
pub struct RequestCounter {
    proxy: Proxy,
    requests: Requests,
    taken: Mutex<usize>,
}

impl RequestCounter {
    /// Connects each client to `upstream`, given as `host:port`.
    pub async fn start(upstream: &str) -> Self {
        let requests = Requests::default();
        let shared = Arc::clone(&requests);
        let new_hook = move |_| Recorder { requests: Arc::clone(&shared), unanswered: Mutex::default() };
        let proxy = Proxy::start_with_hook(upstream, new_hook).await.unwrap();
        Self { proxy, requests, taken: Mutex::default() }
    }

    /// Returns the address that clients connect to.
    pub fn address(&self) -> SocketAddr {
        self.proxy.address()
    }

    /// Returns the printable bytes of each request that began since the last call.
    pub fn take(&self) -> Vec<String> {
        let (requests, mut taken) = (self.requests.lock().unwrap(), self.taken.lock().unwrap());
        let printable = |byte: &u8| if byte.is_ascii_graphic() { char::from(*byte) } else { ' ' };
        let first = std::mem::replace(&mut *taken, requests.len());
        requests[first..].iter().map(|request| request.iter().map(printable).collect()).collect()
    }
}

struct Recorder {
    requests: Requests,
    /// The index of this connection's request to which the server has not responded yet.
    unanswered: Mutex<Option<usize>>,
}

impl Hook for Recorder {
    async fn on_frame(&self, direction: Direction, frame: &mut Vec<u8>) -> Action {
        let (mut requests, mut unanswered) = (self.requests.lock().unwrap(), self.unanswered.lock().unwrap());
        match (direction, *unanswered) {
            (Direction::ToClient, _) => *unanswered = None,
            (Direction::ToBroker, Some(index)) => requests[index].extend_from_slice(frame),
            (Direction::ToBroker, None) => {
                *unanswered = Some(requests.len());
                requests.push(frame.clone());
            }
        }
        Action::Forward
    }
}
