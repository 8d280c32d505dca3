//! The store wrapper of the tests. A test overrides the calls that it delays, fails or records.

use std::fmt::Debug;
use std::ops::Deref;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use einmal::__private::EntryClaims;
use einmal::claim::{
    Claim, ClaimAnswer, ClaimRequest, Fence, ForceAnswer, ForgetAnswer, Record, SettleAnswer, SettleRequest,
    Token,
};
use einmal::store::LocalState;
use einmal::store::queue::{
    AcceptAnswer, AcceptRequest, AmendRequest, BlockedKeysPage, Counts, EndDelayRequest, Entry, EntryId,
    EntryLocation, FirstEntry, Handover, HandoverResponse, History, InOrderQueue, ListKind, Listed,
    NoteRequest, Page, Progress, QueueChanges, QueueName, QueueStore, ShardAssignment, Take, TakenBatch,
    Verdict, Wake,
};
use einmal::store::steps::StepStore;
use einmal::{Capabilities, DedupKey, DedupStore, Purged, Stats, StoreError, TransactionalStore, TxAnswer};
use futures_util::future::BoxFuture;

type Result<T> = std::result::Result<T, StoreError>;

/// A store whose calls go through `H`. It dereferences to `H`, so that a test can control its hooks.
#[derive(Clone, Debug, Default)]
pub struct Hooked<H>(pub H);

impl<H> Deref for Hooked<H> {
    type Target = H;

    fn deref(&self) -> &H {
        &self.0
    }
}

/// Defines methods of an `#[async_trait]` trait that return the target's future, so that no future is compiled for
/// each wrapper.
macro_rules! forward {
    ($target:path: $($name:ident$(<$life:lifetime>)?($($argument:ident: $type:ty),*) -> $output:ty;)*) => {$(
        fn $name<'a, $($life,)? 'future>(&'a self, $($argument: $type),*) -> BoxFuture<'future, $output>
        where
            'a: 'future,
            $($life: 'future,)?
            Self: 'future,
        {
            $target(self).$name($($argument),*)
        }
    )*};
}
#[cfg(any(feature = "app", feature = "worker"))]
pub(crate) use forward;

/// Replaces methods of [`DedupStore`]. Implement it with `#[async_trait]`.
///
/// By default, the required methods go to the wrapped store, and the optional ones are missing, as in a minimal
/// custom store.
pub trait Hooks: Debug + Send + Sync + 'static {
    fn wrapped(&self) -> &dyn DedupStore;

    fn capabilities(&self) -> Capabilities {
        self.wrapped().capabilities()
    }

    fn local_state(&self) -> Option<&LocalState> {
        None
    }

    fn queue(&self) -> Option<&dyn QueueStore> {
        None
    }

    /// Returns whether the store has the wrapped store's queue, with calls that go through these hooks.
    fn hooks_queue(&self) -> bool {
        false
    }

    fn wrapped_queue(&self) -> &dyn QueueStore {
        self.wrapped().queue().unwrap()
    }

    fn steps(&self) -> Option<&dyn StepStore> {
        None
    }

    /// Returns whether `sync_starts` reaches the wrapped store.
    fn syncs_starts(&self) -> bool {
        false
    }

    forward! {
        Self::wrapped:
        claim_many(requests: Vec<ClaimRequest>) -> Vec<Result<ClaimAnswer>>;
        settle_many(requests: Vec<SettleRequest>) -> Vec<Result<SettleAnswer>>;
        purge_expired(limit: usize) -> Result<Purged>;
        stats() -> Result<Stats>;
    }

    forward! {
        Self::wrapped_queue:
        accept(requests: Vec<AcceptRequest>) -> Result<Vec<AcceptAnswer>>;
        hold(holder: Token, queues: Vec<(QueueName, Duration)>) -> Result<Vec<ShardAssignment>>;
        join_pool<'q>(worker: Token, queue: &'q QueueName, lease: Duration) -> Result<Counts>;
        bury(entry: Entry, reason: String, history: History) -> Result<()>;
        list<'q>(queue: &'q QueueName, kind: ListKind, after: Option<Bytes>, limit: usize) -> Result<Page>;
        read_dead_letters<'q>(queue: &'q QueueName, numbers: Vec<u64>) -> Result<Vec<Option<Listed>>>;
        discard<'q>(queue: &'q QueueName, numbers: Vec<u64>) -> Result<u64>;
        erase_outcome<'key>(key: &'key DedupKey, generation: Fence) -> Result<bool>;
        take_in_order(worker: Token, take: Take) -> Result<TakenBatch>;
        is_cancelled(id: EntryId) -> Result<bool>;
    }

    fn claim_entries(
        &self,
        _requests: Vec<ClaimRequest>,
        _entries: Vec<EntryId>,
    ) -> BoxFuture<'_, Option<EntryClaims>> {
        Box::pin(async { None })
    }
}

#[async_trait]
impl<H: Hooks> DedupStore for Hooked<H> {
    fn capabilities(&self) -> Capabilities {
        self.0.capabilities()
    }

    fn local_state(&self) -> Option<&LocalState> {
        self.0.local_state()
    }

    fn queue(&self) -> Option<&dyn QueueStore> {
        if self.hooks_queue() { Some(self) } else { self.0.queue() }
    }

    fn steps(&self) -> Option<&dyn StepStore> {
        self.0.steps()
    }

    async fn __private_claim_entries(
        &self,
        requests: &[ClaimRequest],
        entries: &[EntryId],
    ) -> Option<EntryClaims> {
        self.claim_entries(requests.to_vec(), entries.to_vec()).await
    }

    async fn sync_starts(&self, claims: &[Claim]) -> Result<()> {
        if self.syncs_starts() { self.wrapped().sync_starts(claims).await } else { Ok(()) }
    }

    forward! {
        Self::deref:
        claim_many(requests: Vec<ClaimRequest>) -> Vec<Result<ClaimAnswer>>;
        settle_many(requests: Vec<SettleRequest>) -> Vec<Result<SettleAnswer>>;
        purge_expired(limit: usize) -> Result<Purged>;
        stats() -> Result<Stats>;
    }

    forward! {
        H::wrapped:
        get<'key>(key: &'key DedupKey) -> Result<Option<Record>>;
        forget<'key>(key: &'key DedupKey) -> Result<ForgetAnswer>;
        force<'key>(key: &'key DedupKey, retention: Duration) -> Result<ForceAnswer>;
        expired_claims(limit: usize) -> Result<Vec<(DedupKey, Record)>>;
    }
}

impl<H: Hooks> QueueStore for Hooked<H> {
    forward! {
        Self::deref:
        is_cancelled(id: EntryId) -> Result<bool>;
        accept(requests: Vec<AcceptRequest>) -> Result<Vec<AcceptAnswer>>;
        hold(holder: Token, queues: Vec<(QueueName, Duration)>) -> Result<Vec<ShardAssignment>>;
        join_pool<'q>(worker: Token, queue: &'q QueueName, lease: Duration) -> Result<Counts>;
        bury(entry: Entry, reason: String, history: History) -> Result<()>;
        list<'q>(queue: &'q QueueName, kind: ListKind, after: Option<Bytes>, limit: usize) -> Result<Page>;
        read_dead_letters<'q>(queue: &'q QueueName, numbers: Vec<u64>) -> Result<Vec<Option<Listed>>>;
        discard<'q>(queue: &'q QueueName, numbers: Vec<u64>) -> Result<u64>;
        erase_outcome<'key>(key: &'key DedupKey, generation: Fence) -> Result<bool>;
    }

    forward! {
        H::wrapped_queue:
        settle_with(requests: Vec<(SettleRequest, QueueChanges)>) -> Vec<Result<SettleAnswer>>;
        push(entries: Vec<Entry>) -> Result<()>;
        release<'q>(holder: Token, queue: &'q QueueName, shards: Option<Vec<u32>>) -> Result<()>;
        take(take: Take) -> Result<TakenBatch>;
        finish<'q>(queue: &'q QueueName, verdicts: Vec<(EntryLocation, Verdict)>) -> Result<Vec<bool>>;
        finish_pooled<'q>(queue: &'q QueueName, verdicts: Vec<(EntryLocation, Verdict)>) -> Result<()>;
        note(id: EntryId, request: NoteRequest) -> Result<Option<Progress>>;
        look() -> Result<Vec<Counts>>;
        list_waiting<'q>(queue: &'q QueueName, after: Option<Bytes>, limit: usize) -> Result<(Page, Vec<Duration>)>;
        dead_letter_numbers<'q>(queue: &'q QueueName, from: u64) -> Result<Vec<u64>>;
        resend<'q>(queue: &'q QueueName, numbers: Vec<u64>) -> Result<u64>;
        end_delay(request: EndDelayRequest) -> Result<bool>;
        amend(request: AmendRequest) -> Result<bool>;
    }
}

impl<H: Hooks> InOrderQueue for Hooked<H> {
    forward! {
        Self::deref:
        take_in_order(worker: Token, take: Take) -> Result<TakenBatch>;
    }

    forward! {
        H::wrapped_queue:
        hand_over(requests: Vec<Handover>) -> Result<Vec<HandoverResponse>>;
        blocked_keys<'q>(queue: &'q QueueName, after: Option<u64>, limit: usize) -> Result<BlockedKeysPage>;
        count_blocked_keys<'q>(queue: &'q QueueName) -> Result<u64>;
        first_entries<'q>(queue: &'q QueueName, orders: Vec<u64>) -> Result<Vec<Option<FirstEntry>>>;
        wake<'q>(queue: &'q QueueName, keys: Wake) -> Result<u64>;
        prioritize<'q>(queue: &'q QueueName, orders: Vec<u64>) -> Result<()>;
    }
}

/// Makes a store in memory count as one that replicas share and that is not durable, as many Redis servers are.
#[derive(Debug)]
pub struct Shared(pub einmal::MemoryStore);

impl Hooks for Shared {
    fn wrapped(&self) -> &dyn DedupStore {
        &self.0
    }

    fn capabilities(&self) -> Capabilities {
        self.0.capabilities().shared(true)
    }

    fn queue(&self) -> Option<&dyn QueueStore> {
        self.0.queue()
    }
}

/// Gives a [`Hooked`] store the transactions of the store that it wraps.
#[async_trait]
pub trait TxHooks: Hooks {
    type Store: TransactionalStore;

    fn transactional(&self) -> &Self::Store;

    /// Runs after a commit, before its caller receives `response`.
    async fn after_commit(&self, claim: &Claim, response: &TxAnswer);
}

#[async_trait]
impl<H: TxHooks> TransactionalStore for Hooked<H> {
    type Tx = <H::Store as TransactionalStore>::Tx;

    async fn begin(&self, claim: &Claim) -> Result<Self::Tx> {
        self.transactional().begin(claim).await
    }

    async fn commit(&self, tx: Self::Tx, claim: &Claim, result: Option<Bytes>) -> Result<TxAnswer> {
        let response = self.transactional().commit(tx, claim, result).await?;
        self.after_commit(claim, &response).await;
        Ok(response)
    }

    async fn commit_alone(&self, tx: Self::Tx) -> Result<bool> {
        self.transactional().commit_alone(tx).await
    }

    async fn attach(&self, tx: &mut Self::Tx, changes: QueueChanges) -> Result<()> {
        self.transactional().attach(tx, changes).await
    }
}
