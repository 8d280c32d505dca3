//! Wakes a flush that sled has forgotten.
//!
//! sled 0.34.7 writes a batch in two buffers, on threads of its own. When the write of the first one fails (in
//! `exit_reservation`), it keeps the error for good, but does not wake who waits in `flush`; and when the second one
//! was written before that, nothing else does. The flush then never returns, and a store on a failing disk would
//! hang instead of saying so: seen once, when a file system became read-only between the two. Any other flush finds
//! the error at once, and wakes them all.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{io, thread};

/// How long after an error a flush may hang.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// What is looked after.
pub(super) trait Flush: Clone + Send + 'static {
    /// May hang although it has failed.
    fn flush(&self) -> sled::Result<()>;

    /// Whether a write has failed.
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

/// Looks after the flushes of one thread.
pub(super) struct FlushWatchdog<F> {
    flushing: Arc<Flushing<F>>,
    /// Its end is the thread's.
    _alive: mpsc::Sender<()>,
}

/// The database that is being flushed now.
struct Flushing<F>(Mutex<Option<F>>);

impl<F> Flushing<F> {
    fn lock(&self) -> MutexGuard<'_, Option<F>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The flush has ended, also when sled panics.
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
                // Under the lock: a handle of ours must not outlive the flush, and keep the files from their end.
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

    /// Its first flush is woken by the second one only, as sled's is.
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
        let (watchdog, db) = (FlushWatchdog::start().unwrap(), LostWakeup::default());
        assert!(watchdog.flush(&db).is_err());
        assert_eq!(db.0.0.load(Ordering::SeqCst), 2);
        let weak = Arc::downgrade(&db.0);
        drop(db);
        assert!(weak.upgrade().is_none(), "no handle is kept beyond the flush");
    }
}
