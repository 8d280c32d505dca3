//! Proxies that imitate the connection poolers of managed services.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicIsize, AtomicUsize};

use einmal_services::proxy::{Action, Direction, Hook};

use super::proxy::{PostgresProxy, start_with_hook};

/// Starts a proxy that responds with an error if a startup packet contains `text`.
pub(crate) async fn refusing(
    address: &str,
    text: &'static str,
    (state, message): (&str, &str),
) -> PostgresProxy {
    let fields = format!("SFATAL\0C{state}\0M{message}\0\0");
    let error =
        [&b"E"[..], &u32::try_from(fields.len() + 4).unwrap().to_be_bytes(), fields.as_bytes()].concat();
    start_with_hook(address, move || Refusal { text, error: error.clone(), refuses: AtomicBool::new(false) })
        .await
}

/// Starts a proxy that counts the transactions whose end has another request pipelined behind it. Supavisor gives the
/// server connection to another client at that point.
pub(crate) async fn counting_overruns(address: &str) -> (PostgresProxy, Arc<AtomicUsize>) {
    let count = Arc::<AtomicUsize>::default();
    let shared = Arc::clone(&count);
    let new_hook = move || Overruns { in_flight: AtomicIsize::new(0), count: Arc::clone(&shared) };
    (start_with_hook(address, new_hook).await, count)
}

/// The startup packet has no type byte, so it begins with the first byte of its length.
const STARTUP: u8 = 0;

fn message_len(buffer: &[u8]) -> Option<usize> {
    let start = usize::from(buffer[0] != STARTUP);
    Some(start + usize::try_from(u32::from_be_bytes(*buffer[start..].first_chunk()?)).unwrap())
}

struct Refusal {
    text: &'static str,
    error: Vec<u8>,
    refuses: AtomicBool,
}

impl Hook for Refusal {
    fn frame_len(&self, _: Direction, buffer: &[u8]) -> Option<usize> {
        message_len(buffer)
    }

    async fn on_frame(&self, direction: Direction, frame: &mut Vec<u8>) -> Action {
        if frame[0] == STARTUP {
            self.refuses.store(String::from_utf8_lossy(frame).contains(self.text), SeqCst);
        } else if direction == Direction::ToClient && self.refuses.load(SeqCst) {
            frame.clone_from(&self.error);
        }
        Action::Forward
    }
}

struct Overruns {
    in_flight: AtomicIsize,
    count: Arc<AtomicUsize>,
}

impl Hook for Overruns {
    fn frame_len(&self, _: Direction, buffer: &[u8]) -> Option<usize> {
        message_len(buffer)
    }

    async fn on_frame(&self, direction: Direction, frame: &mut Vec<u8>) -> Action {
        match (direction, frame.as_slice()) {
            // The server responds to each startup packet, Query and Sync with one ReadyForQuery.
            (Direction::ToBroker, [STARTUP | b'Q' | b'S', ..]) => {
                self.in_flight.fetch_add(1, SeqCst);
            }
            (Direction::ToClient, [b'Z', .., status]) => {
                let has_more = self.in_flight.fetch_sub(1, SeqCst) > 1;
                self.count.fetch_add(usize::from(has_more && *status == b'I'), SeqCst);
            }
            _ => {}
        }
        Action::Forward
    }
}
