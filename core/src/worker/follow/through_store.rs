//! [`ReaderSamples`], for a source whose progress only its [one reader](crate::worker::reader_lease) can see.
//!
//! A sample is a *ticket*, a number that rises within one process. A ticket has passed when every message that had
//! reached the source before it was issued has been settled, so it passes all lower tickets too. On the reader, the
//! adapter decides that. Any other replica appends a request to a system table. The reader issues a ticket of its own
//! after it has read the request, and removes the request when that ticket has passed.
//!
//! A request names no reader and no position, so it stays valid through a change of the reader. The requests of a
//! replica that has gone are removed like any others.
//!
//! Invariant: A request is removed only after a ticket that was issued later has passed.
//! Tested by `job_on_a_standby_waits_for_the_backlog_of_the_reader`.

use std::collections::{HashMap, HashSet};
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::sync::watch;

use super::source_end::{EndSampler, SourceEnd};
use crate::clock::timeout;
use crate::error::StoreError;
use crate::store::queue::{EntryId, History, ListKind, QueueName};
use crate::store::system_tables::{new_row, samples_queue};
use crate::store::timed::{QUEUE_TIMEOUT, TimedStore};
use crate::worker::Worker;

/// How often the reader checks for requests. This is the only load on the store while no job is due.
const READER_INTERVAL: Duration = Duration::from_millis(400);
/// How often another replica checks whether its requests are gone.
const STANDBY_INTERVAL: Duration = Duration::from_millis(200);
/// The maximum number of requests of one replica. Later tickets share the next request.
const MAX_REQUESTS: usize = 256;

/// The samples of one consumer, which its adapter passes while it is the reader. Clones share their state.
#[derive(Clone, Debug)]
pub struct ReaderSamples(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    source: Arc<str>,
    /// `None` if the store is not shared, so that there is no other replica.
    requests: Option<Requests>,
    tickets: watch::Sender<Tickets>,
    problems: Mutex<Problems>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Tickets {
    newest: u64,
    passed: u64,
    is_reading: bool,
}

/// The reasons why no ticket passes.
#[derive(Debug, Default)]
struct Problems {
    source: Option<String>,
    store: Option<String>,
}

/// The table of requests.
#[derive(Debug)]
struct Requests {
    store: TimedStore,
    queue: QueueName,
}

/// A request that this replica has stored for all tickets up to `ticket`.
struct Request {
    id: EntryId,
    ticket: u64,
}

impl ReaderSamples {
    /// Creates the samples of `worker`, whose messages have the [source](crate::Position::source) `source`. `identity`
    /// identifies the queue and its broker, as it does for the reader's lease.
    #[must_use]
    pub fn new(worker: &Worker, source: Arc<str>, identity: &str) -> Self {
        let flow = worker.flow();
        let store = TimedStore::new(flow.client.store.inner(), Arc::clone(&flow.clock), QUEUE_TIMEOUT);
        let is_shared = store.capabilities().shared;
        let queue = samples_queue(&flow.identifier.scope, identity);
        let requests = is_shared.then_some(Requests { store, queue });
        Self(Arc::new(Shared {
            source,
            requests,
            tickets: watch::Sender::default(),
            problems: Mutex::default(),
        }))
    }

    /// Returns whether other replicas can share the store.
    #[must_use]
    pub fn may_have_replicas(&self) -> bool {
        self.0.requests.is_some()
    }

    /// Sets whether this replica reads the source, and so responds to the requests of the others.
    pub fn set_reading(&self, is_reading: bool) {
        self.0.tickets.send_modify(|tickets| tickets.is_reading = is_reading);
    }

    /// Sets or clears the reason why the adapter can't pass a ticket.
    pub fn set_problem(&self, problem: Option<String>) {
        self.problems().source = problem;
    }

    /// Waits until a ticket above `after` has yet to pass. This is cancel safe.
    pub async fn wait_for_ticket(&self, after: u64) {
        let is_open = |tickets: &Tickets| tickets.newest > tickets.passed.max(after);
        let _ = self.0.tickets.subscribe().wait_for(is_open).await;
    }

    /// Returns the newest ticket. Read it before asking the broker for the end of the source.
    #[must_use]
    pub fn newest_ticket(&self) -> u64 {
        self.tickets().newest
    }

    /// Records that every message that had reached the source before `ticket` was issued has been settled.
    pub fn pass(&self, ticket: u64) {
        self.0.tickets.send_if_modified(|tickets| {
            let is_new = ticket > tickets.passed;
            tickets.passed = tickets.passed.max(ticket);
            is_new
        });
    }

    fn tickets(&self) -> Tickets {
        *self.0.tickets.borrow()
    }

    fn problems(&self) -> MutexGuard<'_, Problems> {
        self.0.problems.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn issue_ticket(&self) -> u64 {
        let mut ticket = 0;
        self.0.tickets.send_modify(|tickets| {
            tickets.newest += 1;
            ticket = tickets.newest;
        });
        ticket
    }

    /// Issues a ticket for the new requests, and removes the requests whose tickets have passed. `known` has the ticket
    /// of each request that was read before.
    async fn respond(
        &self,
        requests: &Requests,
        known: &mut HashMap<EntryId, u64>,
    ) -> Result<(), StoreError> {
        let rows = requests.store.rows(requests.queue.clone(), ListKind::Dead).all().await?;
        let previous = std::mem::take(known);
        let passed = self.tickets().passed;
        let mut new_ticket = None;
        let mut finished = Vec::new();
        for row in rows {
            let ticket = match previous.get(&row.id) {
                Some(ticket) => *ticket,
                None => *new_ticket.get_or_insert_with(|| self.issue_ticket()),
            };
            known.insert(row.id, ticket);
            if ticket <= passed {
                finished.push(row.number);
            }
        }
        requests.store.remove_rows(&requests.queue, &finished).await.map(drop)
    }

    /// Passes the tickets whose requests are gone, and stores a request for the tickets that have none.
    async fn ask(&self, requests: &Requests, stored: &mut Vec<Request>) -> Result<(), StoreError> {
        if !stored.is_empty() {
            let rows = requests.store.rows(requests.queue.clone(), ListKind::Dead).all().await?;
            let remaining: HashSet<EntryId> = rows.iter().map(|row| row.id).collect();
            if let Some(request) = stored.iter().rfind(|request| !remaining.contains(&request.id)) {
                self.pass(request.ticket);
            }
        }
        let tickets = self.tickets();
        stored.retain(|request| request.ticket > tickets.passed);
        let covered = stored.last().map_or(tickets.passed, |request| request.ticket);
        if tickets.newest > covered && stored.len() < MAX_REQUESTS {
            let row = new_row(requests.queue.clone(), Bytes::from_static(b"null"));
            let id = row.id;
            let append = requests.store.queue_store()?.bury(row, "row".to_owned(), History::default());
            // Only a confirmed request counts, because one that was never stored would seem to have been removed.
            requests.store.call(append).await?;
            stored.push(Request { id, ticket: tickets.newest });
        }
        Ok(())
    }
}

#[async_trait]
impl EndSampler for ReaderSamples {
    async fn sample(&self) -> Result<Box<dyn SourceEnd>, String> {
        // The ticket is issued despite a problem, because it makes the adapter check that problem again.
        let ticket = self.issue_ticket();
        if let Some(problem) = self.problems().source.clone() {
            return Err(problem);
        }
        Ok(Box::new(Sample { samples: self.clone(), ticket }))
    }

    async fn serve(&self) -> Infallible {
        let Some(requests) = &self.0.requests else { return std::future::pending().await };
        let mut changes = self.0.tickets.subscribe();
        let mut known = HashMap::new();
        let mut stored = Vec::new();
        loop {
            let is_reading = changes.borrow_and_update().is_reading;
            let result = match is_reading {
                true => self.respond(requests, &mut known).await,
                false => self.ask(requests, &mut stored).await,
            };
            self.problems().store =
                result.err().map(|error| format!("the store can't tell how far the reader is: {error}"));
            let interval = if is_reading { READER_INTERVAL } else { STANDBY_INTERVAL };
            let _ = timeout(&*requests.store.clock, interval, changes.changed()).await;
        }
    }
}

struct Sample {
    samples: ReaderSamples,
    ticket: u64,
}

#[async_trait]
impl SourceEnd for Sample {
    async fn is_passed(&mut self) -> Result<bool, String> {
        if self.samples.tickets().passed >= self.ticket {
            return Ok(true);
        }
        let problems = self.samples.problems();
        let problem = problems.source.clone().or_else(|| problems.store.clone());
        problem.map_or(Ok(false), Err)
    }

    fn sources(&self) -> Vec<Arc<str>> {
        vec![Arc::clone(&self.samples.0.source)]
    }
}
