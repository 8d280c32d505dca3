//! Simulates the gateway's device and its downstream peer on test threads, and runs the gateway as a child process.

use std::collections::HashMap;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::{Child, Command};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use einmal_services::wait::until_blocking;
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(150);

/// Waits for a condition, with the timeout of these tests.
pub(crate) fn until(description: &str, condition: impl FnMut() -> bool) {
    until_blocking(description, TIMEOUT, condition);
}

/// A gateway process, which is killed on drop.
pub(crate) struct Gateway(Child);

impl Gateway {
    pub(crate) fn start(command: &mut Command) -> Self {
        Self(command.spawn().unwrap())
    }

    pub(crate) fn id(&self) -> u32 {
        self.0.id()
    }

    pub(crate) fn kill(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }

    /// Sends SIGTERM, and waits for a graceful shutdown.
    pub(crate) fn terminate(&mut self) {
        let status = Command::new("kill").arg(self.id().to_string()).status().unwrap();
        assert!(status.success());
        self.wait_for_success();
    }

    pub(crate) fn wait_for_success(&mut self) {
        assert_eq!(self.exit_code(), Some(0));
    }

    pub(crate) fn exit_code(&mut self) -> Option<i32> {
        self.0.wait().unwrap().code()
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A listening device that sends its events in order, and disconnects periodically. After each reconnect, it resends
/// all unsettled events and some settled ones.
pub(crate) struct Device {
    address: SocketAddr,
    shared: Arc<DeviceState>,
}

struct DeviceState {
    events: Vec<String>,
    settled: AtomicUsize,
    sent: AtomicUsize,
    repeated: AtomicUsize,
}

/// The number of settled lines that the device resends after a reconnect.
const RESENT_LINES: usize = 50;
/// The device disconnects after this many lines.
const LINES_PER_CONNECTION: usize = 700;
/// The device stops sending while this many lines are unsettled.
const MAX_UNSETTLED: usize = 300;

impl Device {
    pub(crate) fn start(events: Vec<String>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let zero = || AtomicUsize::new(0);
        let shared = Arc::new(DeviceState { events, settled: zero(), sent: zero(), repeated: zero() });
        let shared_clone = Arc::clone(&shared);
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                // A killed gateway causes an I/O error, after which the device accepts the next connection.
                let _ = shared_clone.serve(stream.unwrap());
            }
        });
        Self { address, shared }
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the number of leading events that the gateway has acknowledged.
    pub(crate) fn settled(&self) -> usize {
        self.shared.settled.load(Ordering::SeqCst)
    }

    /// Returns the number of lines that the device has resent.
    pub(crate) fn repeated(&self) -> usize {
        self.shared.repeated.load(Ordering::SeqCst)
    }
}

impl DeviceState {
    fn serve(self: &Arc<Self>, mut stream: TcpStream) -> std::io::Result<()> {
        let first = self.settled.load(Ordering::SeqCst).saturating_sub(RESENT_LINES);
        let sent = self.sent.load(Ordering::SeqCst);
        self.repeated.fetch_add(sent.saturating_sub(first), Ordering::SeqCst);
        let (shared_clone, acks) = (Arc::clone(self), stream.try_clone()?);
        let ack_reader = std::thread::spawn(move || {
            for line in BufReader::new(acks).lines() {
                let Ok(line) = line else { return };
                // Ignore a line that a kill has truncated.
                let Ok(line) = serde_json::from_str::<Value>(&line) else { return };
                let settled = first + usize::try_from(line["settled"].as_u64().unwrap()).unwrap();
                shared_clone.settled.fetch_max(settled, Ordering::SeqCst);
            }
        });
        for (lines, index) in (first..self.events.len()).enumerate() {
            while index >= self.settled.load(Ordering::SeqCst) + MAX_UNSETTLED {
                if ack_reader.is_finished() {
                    return Ok(());
                }
                std::thread::sleep(Duration::from_millis(1));
            }
            stream.write_all(self.events[index].as_bytes())?;
            stream.write_all(b"\n")?;
            self.sent.fetch_max(index + 1, Ordering::SeqCst);
            let hang_up = lines == LINES_PER_CONNECTION;
            if hang_up {
                stream.write_all(br#"{"id":"half"#)?;
                stream.shutdown(std::net::Shutdown::Both)?;
                break;
            }
        }
        // Wait until the gateway exits or the connection closes.
        ack_reader.join().unwrap();
        Ok(())
    }
}

/// A peer that deduplicates events by key, and confirms each event by echoing its key.
pub(crate) struct Downstream {
    address: SocketAddr,
    seen: Arc<Mutex<HashMap<String, Value>>>,
    repeated: Arc<AtomicUsize>,
    arrived: Arc<Condvar>,
}

impl Downstream {
    pub(crate) fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let (seen, repeated) = (Arc::<Mutex<HashMap<_, _>>>::default(), Arc::<AtomicUsize>::default());
        let (seen_clone, repeated_clone) = (Arc::clone(&seen), Arc::clone(&repeated));
        let downstream = Self { address, seen, repeated, arrived: Arc::default() };
        let arrived = Arc::clone(&downstream.arrived);
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let _ = serve(stream.unwrap(), &seen_clone, &repeated_clone, &arrived);
            }
        });
        downstream
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    pub(crate) fn seen(&self) -> HashMap<String, Value> {
        self.seen.lock().unwrap().clone()
    }

    /// Waits for `count` distinct events. It does not poll, so that a kill follows before many more events arrive.
    pub(crate) fn wait_for_count(&self, count: usize) {
        let waited =
            self.arrived.wait_timeout_while(self.seen.lock().unwrap(), TIMEOUT, |seen| seen.len() < count);
        assert!(!waited.unwrap().1.timed_out(), "timed out waiting for {count} forwarded events");
    }

    pub(crate) fn count(&self) -> usize {
        self.seen.lock().unwrap().len()
    }

    /// Returns how often an event arrived with a key that was already known.
    pub(crate) fn repeated(&self) -> usize {
        self.repeated.load(Ordering::SeqCst)
    }
}

fn serve(
    mut stream: TcpStream,
    seen: &Mutex<HashMap<String, Value>>,
    repeated: &AtomicUsize,
    arrived: &Condvar,
) -> std::io::Result<()> {
    let reader = BufReader::new(stream.try_clone()?);
    for line in reader.lines() {
        let Ok(mut event) = serde_json::from_str::<Value>(&line?) else { continue };
        let key = event["key"].take().as_str().unwrap().to_owned();
        let before = seen.lock().unwrap().insert(key.clone(), event.clone());
        arrived.notify_all();
        if let Some(before) = before {
            assert_eq!(before, event, "a key must always carry the same event");
            repeated.fetch_add(1, Ordering::SeqCst);
        }
        stream.write_all(format!("{key}\n").as_bytes())?;
    }
    Ok(())
}
