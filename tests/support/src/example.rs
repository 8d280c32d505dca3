//! Runs an example worker as a child process, and reads its logs, metrics and ledger. The tests of all broker
//! examples share this file.

use std::collections::HashMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use einmal_services::wait::until_blocking;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

/// Waits for a condition, with the timeout of these tests.
pub fn until(description: &str, condition: impl FnMut() -> bool) {
    until_blocking(description, Duration::from_secs(120), condition);
}

/// Returns a command that does not inherit the test's `EINMAL_*` and `RUST_LOG` variables.
pub fn program(path: &str) -> Command {
    let mut command = Command::new(path);
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("EINMAL_")) {
        command.env_remove(name);
    }
    command.env_remove("RUST_LOG");
    command
}

/// Runs `produce --json`, and returns its summary, which a worker's bookings must match.
pub fn produced(produce: &mut Command) -> Value {
    let output = produce.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}

/// A running `consume` process, which is killed on drop.
pub struct Worker {
    child: Child,
    /// The process's standard error so far.
    pub log: Arc<Mutex<String>>,
    reading: Option<JoinHandle<()>>,
}

impl Worker {
    pub fn spawn(command: &mut Command) -> Self {
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let pipe = BufReader::new(child.stderr.take().unwrap());
        let log = Arc::<Mutex<String>>::default();
        let lines = Arc::clone(&log);
        let reading = std::thread::spawn(move || {
            for line in pipe.lines().map_while(Result::ok) {
                // The test runner shows this output only if the test fails.
                println!("{line}");
                lines.lock().unwrap().push_str(&(line + "\n"));
            }
        });
        Self { child, log, reading: Some(reading) }
    }

    pub fn has_logged(&self, text: &str) -> bool {
        self.log.lock().unwrap().contains(text)
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    /// Waits for a condition, and fails if the worker exits first.
    pub fn until(&mut self, description: &str, mut condition: impl FnMut(&Self) -> bool) {
        until(description, || {
            let ended = self.child.try_wait().unwrap();
            assert!(ended.is_none(), "the worker exited while the test waited for {description}: {ended:?}");
            condition(self)
        });
    }

    /// Waits for the process to exit. Returns its exit code, which is `None` after a fatal signal, and its standard
    /// output.
    pub fn wait_for_exit(mut self) -> (Option<i32>, String) {
        until("the worker to exit", || self.child.try_wait().unwrap().is_some());
        let mut out = String::new();
        self.child.stdout.take().unwrap().read_to_string(&mut out).unwrap();
        self.reading.take().unwrap().join().unwrap();
        (self.child.wait().unwrap().code(), out)
    }

    /// Shuts the worker down gracefully with a signal, and returns the counts from its last line.
    pub fn shut_down(self, signal: Signal) -> Value {
        let log = Arc::clone(&self.log);
        self.signal(signal);
        let (code, out) = self.wait_for_exit();
        assert_eq!(code, Some(0), "{out}");
        let is_unexpected = |line: &&str| line.contains(" ERROR ") && !line.contains("dead letter published");
        assert_eq!(log.lock().unwrap().lines().find(is_unexpected), None, "the worker logged an error");
        serde_json::from_str(out.lines().last().unwrap()).unwrap()
    }

    /// Returns the status and body of a page of the monitoring endpoint, or `None` if the endpoint is not up yet.
    pub fn get(&self, page: &str) -> Option<(u16, String)> {
        let log = self.log.lock().unwrap().clone();
        let address = log.split("metrics at http://").nth(1)?.split("/metrics").next()?;
        let mut stream = TcpStream::connect(address).ok()?;
        write!(stream, "GET {page} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n").ok()?;
        let mut response = String::new();
        stream.read_to_string(&mut response).ok()?;
        let (head, body) = response.split_once("\r\n\r\n")?;
        Some((head.split(' ').nth(1)?.parse().ok()?, body.to_owned()))
    }

    pub fn metrics(&self) -> Metrics {
        Metrics(self.get("/metrics").map(|(_, body)| body).unwrap_or_default())
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        // An error means that the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The body of the `/metrics` page.
pub struct Metrics(pub String);

impl Metrics {
    /// Returns the sum of a metric's samples whose labels contain `label`.
    pub fn sum(&self, name: &str, label: &str) -> u64 {
        let samples = self.0.lines().filter_map(|line| line.strip_prefix(name));
        let samples = samples.filter(|rest| rest.starts_with(['{', ' ']) && rest.contains(label));
        samples.map(|rest| rest.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
    }

    pub fn received(&self) -> u64 {
        self.sum("einmal_received_total", "")
    }

    /// Returns the number of deliveries that have reached their final result.
    pub fn finished_deliveries(&self) -> u64 {
        self.sum("einmal_answered_total", "")
    }

    /// Asserts that nothing is in flight, that every delivery has exactly one result, and that the metrics match the
    /// worker's final counts.
    pub fn assert_matches_counts(&self, counts: &Value) {
        assert_eq!(
            (self.received(), self.sum("einmal_in_flight", "")),
            (self.finished_deliveries(), 0),
            "{}",
            self.0
        );
        assert_eq!(counts["in_flight"], 0, "{counts}");
        for (name, count) in counts.as_object().unwrap() {
            let metric_value = match name.as_str() {
                "received" => self.received(),
                "in_flight" => continue,
                result => self.sum("einmal_answered_total", &format!("answer=\"{result}\"")),
            };
            assert_eq!(*count, metric_value, "{name}: {counts}\n{}", self.0);
        }
    }
}

/// Returns how often each ID occurs in the ledger, and the sum of all amounts. Every line must be complete.
pub fn ledger(path: &Path) -> (HashMap<String, usize>, i64) {
    let (mut ids, mut cents) = (HashMap::new(), 0);
    for line in std::fs::read_to_string(path).unwrap_or_default().lines() {
        let line: Value = serde_json::from_str(line).unwrap();
        *ids.entry(line["id"].as_str().unwrap().to_owned()).or_default() += 1;
        cents += line["cents"].as_i64().unwrap();
    }
    (ids, cents)
}

/// Returns the number of complete lines in a ledger that may still be written to.
pub fn lines(path: &Path) -> usize {
    std::fs::read(path).unwrap_or_default().iter().filter(|byte| **byte == b'\n').count()
}
