//! Step 1 in an inbox that [writes each record once](crate::store::single_write): one lookup decides which messages
//! are duplicates, which get a provisional claim, and which need an ordinary one.
//!
//! A message needs an ordinary claim if it has a record, was tried before, or is a suspect. A suspect may have been
//! running when another worker crashed. With an ordinary claim, its next crash is counted. New messages get one too
//! if their batch would otherwise be [split](would_alternate).
//!
//! Invariant: In a single-write inbox, only a message's first crash leaves no record, also if it is republished.
//! Tested by `crash_loop_ends_when_republishing_clears_the_redelivered_flag`.

mod markers;
pub(in crate::flow) mod promote;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use self::markers::OpenSeries;
use super::Subject;
use crate::claim::{Claim, ClaimAnswer, ClaimRequest, Counters, Stage, Token};
use crate::flow::store_client::Responses;
use crate::flow::{Flow, LoadedMessage, Order};
use crate::handler::{Effects, LookupStore, Provisional, Run, Series};
use crate::metric::Metric;
use crate::names;
use crate::store::single_write::{Found, Lookup, LookupResponse, Marker};
use crate::store::{Groups, missing_response};

/// How many messages get ordinary claims after a slow run. A slow handler gains nothing from a saved write, and would
/// keep a writing transaction open for all of its time.
const SUSPENDED_MESSAGES: usize = 256;
/// How many shared transactions use savepoints after a handler has failed in one.
const BATCHES_WITH_SAVEPOINTS: usize = 100;

/// How an inbox stores its claims and outcomes. In every mode, a handler's writes and its outcome are one transaction,
/// and a message is settled only once that is durable.
///
/// # Examples
///
/// ```
/// let settings = einmal::Settings::default().inbox_mode(einmal::InboxMode::ClaimFirst);
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum InboxMode {
    /// Commits a claim before the handler runs, and updates it with the outcome.
    ClaimFirst,
    /// Inserts the outcome of a new message when its transaction begins, and uses that row's lock as the claim.
    /// This is the default.
    ///
    /// It applies to transactional handlers on PostgreSQL, for messages that have an offset or a
    /// [redelivery flag](crate::Delivery::with_redelivered). Retries, redrives, jobs, and handlers with `recover` or
    /// `OnUnknown::Park` work as with `ClaimFirst`.
    ///
    /// A first attempt is invisible until it ends, and leaves nothing behind if its process crashes. So that crash is
    /// not counted, and [`interrupted`](crate::Context::interrupted) is true for the broker's redelivery but not for
    /// a producer's duplicate. Fencing tokens don't order the first attempts of two copies on different workers.
    ///
    /// After a crash, `interrupted` can also be true for the message's neighbours. On Kafka, it is false if PostgreSQL
    /// has crashed or failed over as well. If a first attempt loses its connection, a duplicate can start on another
    /// worker before the handler notices. Only one of them can commit.
    ///
    /// Redeliveries, webhooks and handlers with `prepare` also commit a claim first, and so does a whole ordered batch
    /// in which a message that needs a claim follows a new one. Single writes are suspended for the next 256 messages
    /// after a run that takes a quarter of the lease, or a shared transaction that ends before half of its messages
    /// have run. The metric `einmal_single_writes_total` shows how many messages took a single write.
    #[default]
    SingleWrite,
}

/// The state of a flow whose messages can get provisional claims.
#[derive(Debug)]
pub(crate) struct SingleWrite {
    store: Arc<dyn LookupStore>,
    /// Whether each message has a transaction of its own.
    runs_singly: bool,
    /// Whether a commit may begin the next message's transaction, which a batch could not use.
    pub(in crate::flow) begins_ahead: bool,
    worker: Token,
    open: OpenSeries,
    suspended_messages: AtomicUsize,
    batches_with_savepoints: AtomicUsize,
    pub(in crate::flow) commits: Metric,
}

/// The kind of claim that a lookup chose for a message.
#[derive(Default)]
pub(in crate::flow) enum ClaimKind {
    #[default]
    Ordinary,
    /// An ordinary claim for a suspect.
    Suspect,
    Provisional(Provisional),
}

/// What a message needs after its lookup.
enum Need {
    Nothing(ClaimAnswer),
    AnyClaim,
    OrdinaryClaim { is_suspect: bool },
}

impl Need {
    /// `message` is `None` unless it is [`traceable`].
    fn of(message: Option<LoadedMessage<'_>>, found: Found, markers: &[Marker]) -> Self {
        let is_suspect = message.is_some_and(|LoadedMessage { delivery, .. }| {
            delivery.redelivered() == Some(true) || markers::cover(markers, delivery.position())
        });
        match found {
            Found::Outcome(outcome) => Self::Nothing(outcome),
            Found::Absent if !is_suspect && message.is_some_and(|message| !message.was_tried()) => {
                Self::AnyClaim
            }
            Found::Absent | Found::Other => Self::OrdinaryClaim { is_suspect },
        }
    }
}

/// Returns whether an ordinary claim would follow a provisional one. The two kinds can't share a transaction, so an
/// ordered batch would end at each change. In a batch of several keys, each key may begin with suspects.
fn would_alternate<T>(needs: &[(Need, T)]) -> bool {
    let mut rest = needs.iter().skip_while(|(need, _)| !matches!(need, Need::AnyClaim));
    rest.any(|(need, _)| matches!(need, Need::OrdinaryClaim { .. }))
}

impl SingleWrite {
    /// Returns `None` if all of the flow's messages need ordinary claims.
    pub(crate) fn new(flow: &Flow, mode: InboxMode, handler: &dyn Run) -> Option<Self> {
        let store = handler.lookup_store().filter(|_| mode != InboxMode::ClaimFirst && !flow.recovers());
        let runs_singly = handler.batch(&flow.policy).is_none();
        store.map(|store| Self {
            store,
            runs_singly,
            begins_ahead: runs_singly && handler.begins_immediately(),
            worker: Token::random(),
            open: OpenSeries::default(),
            suspended_messages: AtomicUsize::new(0),
            batches_with_savepoints: AtomicUsize::new(0),
            commits: Metric::new(names::SINGLE_WRITES, &flow.client.scope_label),
        })
    }

    /// Gives the next messages ordinary claims.
    fn suspend(&self) {
        self.suspended_messages.store(SUSPENDED_MESSAGES, Ordering::Relaxed);
    }

    /// Adapts to the result of a batch of `len` messages.
    pub(in crate::flow) fn record_batch(&self, effects: &Effects, len: usize) {
        if effects.results.iter().any(Result::is_err) {
            self.batches_with_savepoints.store(BATCHES_WITH_SAVEPOINTS, Ordering::Relaxed);
        }
        // Most of its records were inserted in vain.
        if effects.results.len() < len / 2 {
            self.suspend();
        }
    }

    /// Decides whether the next shared transaction sets savepoints.
    pub(in crate::flow) fn next_batch_needs_savepoints(&self) -> bool {
        count_down(&self.batches_with_savepoints, 1)
    }

    /// Responds to `requests`, which belong to some of `subjects`, in their order. `kinds` gets one element for each
    /// subject.
    pub(in crate::flow) async fn claim(
        &self,
        flow: &Flow,
        subjects: &[Subject<'_>],
        order: Order,
        requests: Vec<ClaimRequest>,
        kinds: &mut Vec<ClaimKind>,
    ) -> Responses<ClaimAnswer> {
        let positions = subjects.iter().filter_map(|subject| Some(traceable(subject)?.delivery.position()));
        let series = Arc::new(Series { markers: markers::covering(positions) });
        let (sequence, markers) = self.open.register(&series);
        let scope = &flow.identifier.scope;
        let worker = self.worker;
        let mut response = match self
            .store
            .find(Lookup { requests: &requests, scope, worker, sequence, markers: &markers })
            .await
        {
            Ok(response) => response,
            Err(error) => return vec![Err(error); requests.len()],
        };
        if flow.leases.take_renewed() {
            self.suspend();
        }
        let is_suspended = count_down(&self.suspended_messages, requests.len());

        kinds.resize_with(subjects.len(), ClaimKind::default);
        let mut remaining = subjects.iter().zip(kinds);
        let mut needs = Vec::with_capacity(requests.len());
        for (request, found) in requests.iter().zip(std::mem::take(&mut response.found)) {
            let Some((subject, kind)) =
                remaining.find(|(subject, _)| subject.dedup_key() == Some(&request.key))
            else {
                break;
            };
            needs.push((Need::of(traceable(subject), found, &response.markers), kind));
        }
        let shares_calls = order == Order::Strict && !self.runs_singly;
        let allows_provisional = !(is_suspended || shares_calls && would_alternate(&needs));

        let mut decided = Vec::with_capacity(requests.len());
        let mut ordinary = Vec::new();
        for (request, (need, kind)) in requests.into_iter().zip(needs) {
            decided.push(match need {
                Need::Nothing(outcome) => Some(outcome),
                Need::AnyClaim if allows_provisional => {
                    let fingerprint = request.fingerprint;
                    *kind = ClaimKind::Provisional(Provisional {
                        fingerprint,
                        _series: Arc::clone(&series),
                        has_run: false.into(),
                        begun: None.into(),
                    });
                    Some(ClaimAnswer::Acquired(provisional_claim(request, &response)))
                }
                Need::AnyClaim | Need::OrdinaryClaim { .. } => {
                    if matches!(need, Need::OrdinaryClaim { is_suspect: true }) {
                        *kind = ClaimKind::Suspect;
                    }
                    ordinary.push(request);
                    None
                }
            });
        }
        let claimed = if ordinary.is_empty() { Vec::new() } else { self.store.try_claim(ordinary).await };
        merge(decided, claimed, order)
    }
}

/// Returns the subject's message if a redelivery after a crash could be recognized as such.
pub(in crate::flow) fn traceable<'a>(subject: &Subject<'a>) -> Option<LoadedMessage<'a>> {
    subject.message().filter(|message @ LoadedMessage { delivery, .. }| {
        message.queued().is_none()
            && (delivery.redelivered().is_some() || delivery.position().offset().is_some())
    })
}

/// Subtracts `amount` from `counter`, and returns whether it was above zero.
fn count_down(counter: &AtomicUsize, amount: usize) -> bool {
    let subtract = |left: usize| (left > 0).then(|| left.saturating_sub(amount));
    counter.try_update(Ordering::Relaxed, Ordering::Relaxed, subtract).is_ok()
}

fn provisional_claim(request: ClaimRequest, response: &LookupResponse) -> Claim {
    Claim {
        key: request.key,
        token: request.token,
        fence: response.fence,
        generation: response.fence,
        stage: Stage::Run,
        counters: Counters::default(),
        interrupted: false,
        alone: false,
        first_at: response.now,
        rules: request.rules,
    }
}

/// Fills the gaps in `decided` from `claimed`. In strict order, nothing is granted behind a message that must wait.
fn merge(
    decided: Vec<Option<ClaimAnswer>>,
    claimed: Responses<ClaimAnswer>,
    order: Order,
) -> Responses<ClaimAnswer> {
    let mut claimed = claimed.into_iter();
    let mut groups = Groups::default();
    let response = |decided| match decided {
        Some(_) if groups.is_behind(order.group()) => Ok(ClaimAnswer::Behind),
        Some(response) => Ok(response),
        None => {
            let response = claimed.next().unwrap_or_else(|| Err(missing_response()));
            groups.saw_claim(order.group(), &response);
            response
        }
    };
    decided.into_iter().map(response).collect()
}
