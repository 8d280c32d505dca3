//! Begins a handler's transaction on the store's own pool, and sets its timeouts.
//!
//! If the next handler is about to start or is waiting for a connection, its `BEGIN` is sent with the previous
//! handler's `COMMIT`. That saves one of a transaction's three round trips. If no handler then uses the open
//! transaction, it holds no lock, and the server eventually ends it.
//!
//! A handler starts only after the server has confirmed its `BEGIN`. If the `BEGIN` failed unnoticed, the handler's
//! writes would autocommit. The transaction is therefore open before the handler's first statement, but the timeouts
//! that would end it are paused until that statement. A transaction that holds locks from the start has a
//! [heartbeat](crate::heartbeat) instead.

use std::time::Duration;

use einmal::__private::tx_capacity::TxCapacity;
use einmal::check::Finding;
use einmal::claim::{Claim, SettleRequest, Token, Transition};
use scopeguard::ScopeGuard;
use tokio::time::Instant;
use tokio_postgres::Error;

use crate::error::CallError;
use crate::handler_rollback::set_number;
use crate::isolation::Isolation;
use crate::pipeline::{ReadyStatement, pipeline};
use crate::pool::Connections;
use crate::server::{CLIENT_CHECK_INTERVAL, ServerInfo};
use crate::session::PooledSession;
use crate::store::StoreInner;

/// The longest timeout that PostgreSQL accepts.
const MAX_TIMEOUT_MILLIS: u128 = i32::MAX as u128;

/// The minimum that `time_limit` is raised to, because the same timeout also applies to the statement that stores the
/// outcome.
const MIN_STATEMENT_TIMEOUT: Duration = Duration::from_secs(1);

/// The server-side timeouts of a handler's transaction, in milliseconds. They keep it from holding locks
/// indefinitely.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct TimeLimits {
    /// The idle timeout. A transaction may be idle for its lease or for `time_limit`, whichever is longer, so only
    /// the commit detects a lost claim.
    pub(crate) idle: u128,
    /// The statement timeout. It is also capped by `time_limit`, because nobody waits for the result after that, and not
    /// every client can cancel a statement.
    pub(crate) statement: u128,
    /// The lock timeout, unless the user has set `lock_timeout`. It fires before the idle and statement timeouts,
    /// because those count as a failed attempt, and a lock that another transaction holds is not this message's
    /// fault.
    pub(crate) lock: u128,
    /// The idle timeout until the handler's first statement. If the transaction holds no lock until then, it is
    /// longer than the handler may run.
    pub(crate) paused_idle: u128,
}

impl TimeLimits {
    pub(crate) fn new(claim: &Claim, time_limit: Duration) -> Self {
        let lease = claim.rules.lease.as_millis().clamp(1, MAX_TIMEOUT_MILLIS);
        let handler_millis = time_limit.max(MIN_STATEMENT_TIMEOUT).as_millis();
        // A handler without a time limit stays bounded by its lease.
        let is_derived = handler_millis <= MAX_TIMEOUT_MILLIS;
        let idle = if is_derived { lease.max(handler_millis) } else { lease };
        let paused_idle = (idle + handler_millis).min(MAX_TIMEOUT_MILLIS);
        Self {
            idle,
            statement: idle.min(handler_millis),
            lock: (lease - lease / 10).min(handler_millis / 2),
            paused_idle,
        }
    }

    /// Returns the timeouts of a transaction that holds locks from the start, and whose idle timeout never pauses.
    pub(crate) const fn with_locks(self) -> Self {
        Self { paused_idle: self.idle, ..self }
    }

    /// Does the same for the user's pool, whose statements take 0 to mean that.
    pub(crate) const fn never_paused(self) -> Self {
        Self { paused_idle: 0, ..self }
    }

    /// Returns whether the handler's first statement has any timeout to [resume](Self::resume).
    pub(crate) const fn has_paused(self, user: &ServerInfo) -> bool {
        self.paused_idle != self.idle || user.transaction_timeout.is_some()
    }

    /// Applies the user's own timeouts where they are stricter.
    pub(crate) fn within(self, user: &ServerInfo) -> Self {
        let stricter = |ours: u128, users: Option<u128>| users.map_or(ours, |users| users.min(ours));
        let before_statement_timeout = user.statement_timeout.map(|millis| millis - millis / 10);
        Self {
            idle: stricter(self.idle, user.idle_timeout),
            statement: stricter(self.statement, user.statement_timeout),
            lock: user.lock_timeout.unwrap_or_else(|| stricter(self.lock, before_statement_timeout)),
            paused_idle: self.paused_idle,
        }
    }

    /// Returns the statements that set the timeouts, with the idle and transaction timeouts paused. `scope` is
    /// `SESSION` or `LOCAL`. They also reset the default that [`Opening::with_locks`] must differ from.
    fn set_paused(self, scope: &str, user: &ServerInfo) -> String {
        let Self { statement, lock, paused_idle, .. } = self;
        let transaction = user.transaction_timeout.map(|_| format!("; SET {scope} transaction_timeout = 0"));
        let client_check = user
            .needs_client_check
            .then(|| format!("; SET {scope} client_connection_check_interval = '{CLIENT_CHECK_INTERVAL}'"));
        format!(
            "SET {scope} idle_in_transaction_session_timeout = {paused_idle}; SET {scope} statement_timeout = {statement}; \
             SET {scope} lock_timeout = {lock}; SET {scope} default_transaction_deferrable = off{}{}",
            transaction.unwrap_or_default(),
            client_check.unwrap_or_default()
        )
    }

    /// Returns the statements that start the paused timeouts.
    pub(crate) fn resume(self, user: &ServerInfo) -> String {
        let transaction =
            user.transaction_timeout.map(|millis| format!("; SET LOCAL transaction_timeout = {millis}"));
        format!(
            "SET LOCAL idle_in_transaction_session_timeout = {}{}",
            self.idle,
            transaction.unwrap_or_default()
        )
    }
}

/// Returns the statements that commit the transaction on `client`, and begin its next one.
pub(crate) fn commit_and_begin(client: &PooledSession) -> String {
    format!("COMMIT; BEGIN ISOLATION LEVEL READ COMMITTED; {}", set_number(client.tx_number + 1))
}

/// Returns a warning if handlers' transactions get a weaker isolation level than the user's other transactions.
pub(crate) async fn check_isolation(connections: &Connections) -> Option<Finding> {
    // A failure to connect is ignored here: handlers report it themselves, and the store may have no inbox handlers.
    let client = connections.for_handler().await.ok()?;
    let default = PooledSession::take(client).server.default_isolation;
    (Isolation::from_setting(&default) > connections.isolation).then(|| {
        let level = connections.isolation.sql();
        Finding::warning(
            "isolation",
            format!("default_transaction_isolation is {default}, but a handler's `PostgresTx` runs at {level}"),
            "set `isolation` in the store's configuration, or lock the rows that you read and then write, with \
             SELECT … FOR UPDATE",
        )
    })
}

/// How long a transaction that was begun for a waiting handler stays usable. That handler may never start, and a
/// caller without a slot would then find the transaction.
const MAX_HANDOVER: Duration = Duration::from_millis(250);

/// A transaction that was begun with the previous commit, before its handler asked for it.
pub(crate) struct EarlyBegin {
    pub(crate) sent_at: Instant,
    /// The token of the next claim in the previous commit's lane, if any.
    pub(crate) next: Option<Token>,
    /// The newest request for a slot at that time, if handlers were waiting for one.
    ticket: Option<u64>,
}

/// Returns the token of the claim that the commit of `requests` marks as started.
pub(crate) fn next_in_lane(requests: &[SettleRequest]) -> Option<Token> {
    requests.last().filter(|last| last.verb == Transition::Started).map(|last| last.claim.token)
}

impl EarlyBegin {
    /// Notes who is waiting. Call it just before the commit is sent.
    pub(crate) fn new(capacity: &TxCapacity, next: Option<Token>) -> Self {
        Self { sent_at: Instant::now(), next, ticket: capacity.waiting_ticket() }
    }

    /// Decides whether the commit of `requests` should also begin the next transaction. Behind a pooler it never
    /// does, because the open transaction would keep a server connection from other clients. Nor does it above
    /// `READ COMMITTED`, where the `BEGIN` is sent with the statement that locks the claims.
    pub(crate) fn after(store: &StoreInner, requests: &[SettleRequest]) -> Option<Self> {
        if requests.is_empty() || !store.has_session_state() || store.isolation != Isolation::ReadCommitted {
            return None;
        }
        let begin = Self::new(&store.tx_capacity, next_in_lane(requests));
        let is_awaited = begin.next.is_some() || begin.ticket.is_some();
        (is_awaited || store.connections.has_waiting_handlers()).then_some(begin)
    }

    /// Returns whether every handler that has a slot now had asked for it when the commit was sent.
    pub(crate) fn follows_all_requests(&self, capacity: &TxCapacity) -> bool {
        self.ticket.is_some_and(|ticket| capacity.has_granted_only_up_to(ticket))
    }

    /// Returns whether `claim` may use this transaction. PostgreSQL fixes `now()` at `BEGIN`, and the handler must
    /// not see a time from before its turn. So the transaction must have been begun for this claim, or after its
    /// request. Only a direct run has its turn as soon as its lane commits.
    fn is_usable_for(&self, store: &StoreInner, claim: &Claim, requested_at: Instant) -> bool {
        (self.next == Some(claim.token) && store.tx_capacity.is_direct(claim.token))
            || requested_at <= self.sent_at
            || (requested_at < self.sent_at + MAX_HANDOVER && self.follows_all_requests(&store.tx_capacity))
    }
}

/// Returns a connection with an open transaction for `claim`. If `new_connection` is set, the connection is freshly opened.
pub(crate) async fn begin(
    store: &StoreInner,
    claim: &Claim,
    limits: TimeLimits,
    new_connection: bool,
) -> Result<PooledSession, CallError> {
    let connections = &store.connections;
    let requested_at = Instant::now();
    let mut client = acquire(connections, new_connection).await?;
    let limits = limits.within(&client.server);
    if client.time_limits == Some(limits)
        && client
            .early_begin
            .take_if(|early_begin| early_begin.is_usable_for(store, claim, requested_at))
            .is_some()
    {
        return Ok(client);
    }
    let opening = Opening::new(store, client, limits, "").numbered(store);
    if !connections.begin_on(&opening.client, &opening.sql).await? {
        return Err(read_only_error(connections));
    }
    Ok(opening.into_client())
}

async fn acquire(connections: &Connections, new_connection: bool) -> Result<PooledSession, CallError> {
    if new_connection {
        Box::pin(connections.new_for_handler()).await
    } else {
        connections.for_handler().await
    }
}

/// Replaces all connections, and returns the error for a server that no longer accepts writes.
pub(crate) fn read_only_error(connections: &Connections) -> CallError {
    connections.reconnect_all();
    CallError::unavailable(
        "PostgreSQL has become read-only, as the old primary does in a switchover, so the store reconnects",
    )
}

/// A connection on which a transaction is being begun.
///
/// Dropping it closes the connection, so that the next handler does not get it. It may lead to a server that became
/// read-only in a failover, or still have a response pending.
pub(crate) struct Opening {
    pub(crate) client: ScopeGuard<PooledSession, fn(PooledSession)>,
    pub(crate) limits: TimeLimits,
    /// The statements that begin the transaction and set its timeouts.
    sql: String,
}

impl Opening {
    fn new(store: &StoreInner, mut client: PooledSession, limits: TimeLimits, mode: &str) -> Self {
        let has_limits = client.time_limits.replace(limits) == Some(limits);
        let rollback = if client.early_begin.take().is_some() { "ROLLBACK; " } else { "" };
        let set = |scope| limits.set_paused(scope, &client.server);
        let level = store.isolation.sql();
        // `READ WRITE` would override the `default_transaction_read_only` that stops writes to an old primary.
        let sql = match (store.has_session_state(), has_limits) {
            (true, true) => format!("{rollback}BEGIN ISOLATION LEVEL {level}{mode}"),
            (true, false) => {
                let set = set("SESSION");
                let number = set_number(0);
                format!("{rollback}BEGIN; {set}; {number}; COMMIT; BEGIN ISOLATION LEVEL {level}{mode}")
            }
            (false, _) => format!("BEGIN ISOLATION LEVEL {level}{mode}; {}", set("LOCAL")),
        };
        Self { client: scopeguard::guard(client, |client| drop(PooledSession::take(client))), limits, sql }
    }

    /// Gives the transaction of an ordinary claim its [number](crate::handler_rollback).
    pub(crate) fn numbered(mut self, store: &StoreInner) -> Self {
        if store.has_session_state() {
            self.client.tx_number += 1;
            self.sql = format!("{}; {}", self.sql, set_number(self.client.tx_number));
        }
        self
    }

    /// Acquires a connection for a transaction whose first statement locks its records. The transaction is marked as
    /// `DEFERRABLE`, by which [that statement](crate::single_write::sql) knows that the `BEGIN` succeeded.
    pub(crate) async fn with_locks(
        store: &StoreInner,
        claim: &Claim,
        time_limit: Duration,
        new_connection: bool,
    ) -> Result<Self, CallError> {
        let client = acquire(&store.connections, new_connection).await?;
        let limits = TimeLimits::new(claim, time_limit).with_locks().within(&client.server);
        Ok(Self::new(store, client, limits, " DEFERRABLE"))
    }

    /// Begins the transaction and runs `first`, in one round trip. The inner error belongs to `first`.
    pub(crate) async fn begin_then(&self, first: &ReadyStatement<'_>) -> Result<Result<u64, Error>, Error> {
        pipeline(self.client.batch_execute(&self.sql), first.execute()).await.map(|((), rows)| rows)
    }

    /// Releases the locks, and returns the connection to the pool.
    pub(crate) async fn roll_back(self, store: &StoreInner) -> Result<(), CallError> {
        store.connections.execute_on(&self.client, "ROLLBACK").await?;
        drop(self.into_client());
        Ok(())
    }

    pub(crate) fn into_client(self) -> PooledSession {
        ScopeGuard::into_inner(self.client)
    }
}
