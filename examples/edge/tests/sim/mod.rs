//! Both ends of the gateway, as threads of the test.

use std::collections::HashMap;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::{Child, Command};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde_json::Value;

/// Waits for a condition, and not for ever.
pub(crate) fn until(what: &str, mut condition: impl FnMut() -> bool) {
    for _ in 0..30_000 {
        if condition() {
            return;
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    panic!("never came: {what}");
}

/// A gateway that does not outlive its test.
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

    /// Told to stop, it drains.
    pub(crate) fn terminate(&mut self) {
        let ack_reader = Command::new("kill").arg(self.id().to_string()).status().unwrap();
        assert!(ack_reader.success());
        self.end();
    }

    pub(crate) fn end(&mut self) {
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

/// A device that listens, sends its events in order, hangs up now and then, and repeats after each reconnect what was
/// not settled, and some of what was.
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

/// How many settled lines it repeats.
const RESENT_LINES: usize = 50;
/// After so many lines it hangs up.
const LINES_PER_CONNECTION: usize = 700;
/// So many lines it keeps until they are settled; then it measures nothing more.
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
                // A gateway that is killed is an error of the stream.
                let _ = shared_clone.serve(stream.unwrap());
            }
        });
        Self { address, shared }
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// How many of its events, from the first on, the gateway said to be settled.
    pub(crate) fn settled(&self) -> usize {
        self.shared.settled.load(Ordering::SeqCst)
    }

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
                // A line that a kill cut short says nothing.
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
        // Until the gateway goes, or the connection is gone.
        ack_reader.join().unwrap();
        Ok(())
    }
}

/// A peer that knows by its key what it has, and answers with the key.
pub(crate) struct Downstream {
    address: SocketAddr,
    seen: Arc<Mutex<HashMap<String, Value>>>,
    repeated: Arc<AtomicUsize>,
}

impl Downstream {
    pub(crate) fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let (seen, repeated) = (Arc::<Mutex<HashMap<_, _>>>::default(), Arc::<AtomicUsize>::default());
        let (shared_clone, repeated_clone) = (Arc::clone(&seen), Arc::clone(&repeated));
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let _ = serve(stream.unwrap(), &shared_clone, &repeated_clone);
            }
        });
        Self { address, seen, repeated }
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    pub(crate) fn seen(&self) -> HashMap<String, Value> {
        self.seen.lock().unwrap().clone()
    }

    pub(crate) fn count(&self) -> usize {
        self.seen.lock().unwrap().len()
    }

    pub(crate) fn repeated(&self) -> usize {
        self.repeated.load(Ordering::SeqCst)
    }
}

fn serve(
    mut stream: TcpStream,
    seen: &Mutex<HashMap<String, Value>>,
    repeated: &AtomicUsize,
) -> std::io::Result<()> {
    let reader = BufReader::new(stream.try_clone()?);
    for line in reader.lines() {
        let Ok(mut event) = serde_json::from_str::<Value>(&line?) else { continue };
        let key = event["key"].take().as_str().unwrap().to_owned();
        let before = seen.lock().unwrap().insert(key.clone(), event.clone());
        if let Some(before) = before {
            assert_eq!(before, event, "one key, one event");
            repeated.fetch_add(1, Ordering::SeqCst);
        }
        stream.write_all(format!("{key}\n").as_bytes())?;
    }
    Ok(())
}
