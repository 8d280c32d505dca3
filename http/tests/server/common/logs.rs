//! Captures the warnings and errors of this test program.

use std::io;
use std::sync::{Mutex, Once};

/// Counts the lines that contain all `parts`. The first call starts the capture.
pub fn count(parts: &[&str]) -> usize {
    static LOG: Mutex<Vec<u8>> = Mutex::new(Vec::new());
    struct Capture;
    impl io::Write for Capture {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            LOG.lock().unwrap().write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }
    static START: Once = Once::new();
    START.call_once(|| {
        tracing_subscriber::fmt().with_max_level(tracing::Level::WARN).with_writer(|| Capture).init()
    });
    let log = String::from_utf8(LOG.lock().unwrap().clone()).unwrap();
    log.lines().filter(|line| parts.iter().all(|part| line.contains(part))).count()
}
