//! Finds out whether all workers of a queue can read events that refer to an original. Versions up to 0.1.3 dead-letter
//! them, which breaks their key's order.
//!
//! Those versions show themselves only in the reports that an operator asks for, so a writer asks in the same way.
//!
//! Invariant: Events are stored with copies while an older worker reports.
//! Tested by `events_have_copies_beside_an_older_worker`.

use std::collections::HashMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::error::StoreError;
use crate::message::id::Scope;
use crate::store::queue::QueueName;
use crate::store::system_tables::{MAX_REPORT_AGE, Table, is_consumer_queue, is_queue_of};
use crate::store::timed::TimedStore;

const REPORTS: Table<Reader> = Table::new("reports");
/// Workers look for a request once a second.
const RESPONSE_TIME: Duration = Duration::from_secs(3);
const READ_INTERVAL: Duration = Duration::from_secs(1);
/// An older worker that has stopped reporting may only be restarting.
const RESTART_TIME: Duration = Duration::from_secs(300);
/// After this many bytes of copies, a writer waits for the reports, so that a burst does not fill the queue.
const MAX_EARLY_BYTES: usize = 4 << 20;

/// A part of a worker's report.
#[derive(Serialize, Deserialize)]
struct Reader {
    scope: Scope,
    #[serde(default)]
    reads_originals: bool,
}

#[derive(Clone, Copy)]
enum Readers {
    Asked { copied_bytes: usize },
    Current,
    MaybeOlder,
}

/// What is known of each queue's workers, and until when that is valid.
#[derive(Default)]
pub(super) struct Known(tokio::sync::Mutex<HashMap<QueueName, (Readers, Duration)>>);

/// Returns whether events in `queue`, which have `bytes` with their copies, may refer to originals instead.
pub(crate) async fn can_share(store: &TimedStore, queue: &QueueName, bytes: usize) -> bool {
    if !store.capabilities().shared {
        return true;
    }
    let local = store.local_state().cloned().unwrap_or_default();
    let mut known = local.originals().readers.0.lock().await;
    let (readers, until) = known.entry(queue.clone()).or_insert((Readers::MaybeOlder, Duration::ZERO));
    if store.clock.monotonic() >= *until {
        (*readers, *until) = ask(store, queue).await;
    }
    if let Readers::Asked { copied_bytes } = readers {
        *copied_bytes += bytes;
        if *copied_bytes > MAX_EARLY_BYTES {
            store.clock.sleep(until.saturating_sub(store.clock.monotonic())).await;
            (*readers, *until) = ask(store, queue).await;
        }
    }
    matches!(readers, Readers::Current)
}

async fn ask(store: &TimedStore, queue: &QueueName) -> (Readers, Duration) {
    let (readers, valid_for) = read_reports(store, queue).await.unwrap_or_else(|error| {
        tracing::debug!(%queue, %error, "the workers' reports can't be read");
        (Readers::MaybeOlder, READ_INTERVAL)
    });
    (readers, store.clock.monotonic() + valid_for)
}

async fn read_reports(store: &TimedStore, queue: &QueueName) -> Result<(Readers, Duration), StoreError> {
    let Some(age) = store.request_reports().await? else { return Ok((Readers::MaybeOlder, READ_INTERVAL)) };
    if age < RESPONSE_TIME {
        return Ok((Readers::Asked { copied_bytes: 0 }, RESPONSE_TIME.saturating_sub(age)));
    }
    let rows = REPORTS.read(store).await?;
    REPORTS.remove_expired(store, &rows, MAX_REPORT_AGE).await?;
    // The scope of a job worker need not name its queue.
    let may_read = |reader: &&Reader| !is_consumer_queue(queue) || is_queue_of(queue.as_str(), &reader.scope);
    let readers: Vec<_> = rows.iter().filter_map(|row| row.value.as_ref()).filter(may_read).collect();
    if readers.iter().any(|reader| !reader.reads_originals) {
        tracing::info!(%queue, "each event is stored with its whole message, because a worker has version 0.1.3 or earlier");
        return Ok((Readers::MaybeOlder, RESTART_TIME));
    }
    Ok((if readers.is_empty() { Readers::MaybeOlder } else { Readers::Current }, READ_INTERVAL))
}
