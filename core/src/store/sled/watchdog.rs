//! A watchdog for a lost wake-up in sled's `flush`.
//!
//! sled 0.34.7 writes a batch in two buffers on background threads. If writing the first buffer fails (in
//! `exit_reservation`), sled stores the error but does not wake the threads that wait in `flush`. If the second
//! buffer was already written, nothing else wakes them either, so the store would hang instead of reporting the disk
//! failure. This was observed once, when a file system became read-only between the two writes.
//!
//! Any later flush sees the error immediately and wakes all waiters, so the watchdog starts such a flush.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{io, thread};

/// How often the watchdog checks for an error, and so how long a failed flush can hang.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The database operations that the watchdog needs. Tests provide a fake implementation.
pub(super) trait Flush: Clone + Send + 'static {
    /// Flushes the database. This may hang after a write has failed.
    fn flush(&self) -> sled::Result<()>;

    /// Returns whether a write has failed.
    fn has_failed(&self) -> bool;
}

impl Flush for sled::Db {
    fn flush(&self) -> sled::Result<()> {
        sled::Tree::flush(self).map(drop)
    }

    fn has_failed(&self) -> bool {
        self.context.global_error().is_err()
    }
}

/// Supervises the flushes of one thread.
pub(super) struct FlushWatchdog<F> {
    flushing: Arc<Flushing<F>>,
    /// Dropping this sender stops the watchdog thread.
    _alive: mpsc::Sender<()>,
}

/// The database that is currently being flushed, if any.
struct Flushing<F>(Mutex<Option<F>>);

impl<F> Flushing<F> {
    fn lock(&self) -> MutexGuard<'_, Option<F>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Marks the flush as finished when it is dropped, even if sled panics.
struct FlushGuard<'a, F>(&'a Flushing<F>);

impl<F> Drop for FlushGuard<'_, F> {
    fn drop(&mut self) {
        *self.0.lock() = None;
    }
}

impl<F: Flush> FlushWatchdog<F> {
    pub(super) fn start() -> io::Result<Self> {
        let flushing = Arc::new(Flushing(Mutex::new(None::<F>)));
        let (alive, ended) = mpsc::channel();
        let watched = Arc::clone(&flushing);
        thread::Builder::new().name("einmal-sled-watch".to_owned()).spawn(move || {
            while ended.recv_timeout(CHECK_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                // Use the database under the lock instead of cloning it. A clone could outlive the flush and keep the
                // files open.
                if let Some(db) = &*watched.lock()
                    && db.has_failed()
                {
                    let _ = db.flush();
                }
            }
        })?;
        Ok(Self { flushing, _alive: alive })
    }

    pub(super) fn flush(&self, db: &F) -> sled::Result<()> {
        *self.flushing.lock() = Some(db.clone());
        let _guard = FlushGuard(&self.flushing);
        db.flush()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Condvar;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    /// A fake database whose first flush hangs until a second flush wakes it, like sled's. It holds the number of
    /// flushes, whether a write has failed, and the wake-up signal.
    #[derive(Clone, Default)]
    struct LostWakeup(Arc<(AtomicUsize, Mutex<bool>, Condvar)>);

    impl Flush for LostWakeup {
        fn flush(&self) -> sled::Result<()> {
            let (flushes, failed, changed) = &*self.0;
            let first = flushes.fetch_add(1, Ordering::SeqCst) == 0;
            let mut failed = failed.lock().unwrap();
            if first {
                *failed = true;
                drop(changed.wait_while(failed, |_| flushes.load(Ordering::SeqCst) == 1).unwrap());
            } else {
                changed.notify_all();
            }
            Err(sled::Error::Io(io::Error::other("no space left")))
        }

        fn has_failed(&self) -> bool {
            *self.0.1.lock().unwrap()
        }
    }

    #[test]
    fn watchdog_wakes_a_hung_flush_which_then_fails() {
        let watchdog = FlushWatchdog::start().unwrap();
        let db = LostWakeup::default();
        assert!(watchdog.flush(&db).is_err());
        assert_eq!(db.0.0.load(Ordering::SeqCst), 2);
        let weak = Arc::downgrade(&db.0);
        drop(db);
        assert!(weak.upgrade().is_none(), "the watchdog must not keep a handle after the flush");
    }
}
