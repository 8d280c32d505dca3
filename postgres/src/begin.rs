//! The beginning of a handler's transaction.
//!
//! Where the next handler is about to start, or waits for a connection, its `BEGIN` goes with the `COMMIT` before it. That
//! saves one round trip in three. Should nobody come, the open transaction holds no lock, and the server ends it after a lease.
//!
//! A `BEGIN` is always answered before its handler starts. Had it failed unseen, the handler's writes would commit by themselves.

use einmal::claim::{Claim, SettleRequest, Token, Verb};
use scopeguard::ScopeGuard;
use tokio::time::Instant;

use crate::error::Trouble;
use crate::pool::Connections;
use crate::session::Object;

/// PostgreSQL's longest time-out.
const MOST_MILLIS: u128 = i32::MAX as u128;

/// In milliseconds. What stands still for longer than its lease may have lost its claim, and must not lock others out.
pub(crate) fn time_limit(claim: &Claim) -> u128 {
    claim.rules.lease.as_millis().clamp(1, MOST_MILLIS)
}

fn sql(before: &str, limit: u128) -> String {
    format!(
        "{before}BEGIN ISOLATION LEVEL READ COMMITTED READ WRITE; \
         SET LOCAL idle_in_transaction_session_timeout = {limit}; SET LOCAL statement_timeout = {limit}"
    )
}

/// A transaction that is begun ahead of its handler.
pub(crate) struct Ahead {
    limit: u128,
    sent_at: Instant,
    next: Option<Token>,
}

impl Ahead {
    /// To go with the commit of `requests`, if it will be needed. Behind a pooler it would keep a connection from others.
    pub(crate) fn after(connections: &Connections, requests: &[SettleRequest]) -> Option<Self> {
        let last = requests.last().filter(|_| !connections.pooler)?;
        let next = (last.verb == Verb::Started).then_some(last.claim.token);
        (next.is_some() || connections.handlers_wait()).then(|| Self {
            limit: time_limit(&last.claim),
            sent_at: Instant::now(),
            next,
        })
    }

    pub(crate) fn with_commit(&self) -> String {
        sql("COMMIT; ", self.limit)
    }

    /// Its `now()` must not lie before the message that `claim` follows.
    fn fits(&self, claim: &Claim, asked_at: Instant) -> bool {
        self.limit == time_limit(claim) && (self.next == Some(claim.token) || asked_at <= self.sent_at)
    }
}

/// A connection in a transaction for `claim`; one that nobody has used if it must be `new`.
pub(crate) async fn begin(connections: &Connections, claim: &Claim, new: bool) -> Result<Object, Trouble> {
    let asked_at = Instant::now();
    let mut client = if new { connections.new_for_handler().await } else { connections.for_handler().await }?;
    let before = match client.ahead.take() {
        Some(ahead) if ahead.fits(claim, asked_at) => return Ok(client),
        Some(_) => "ROLLBACK; ",
        None => "",
    };
    // As to a server that takes no writes since a failover, or where nobody waits for its answer any more: the next
    // one must not get it.
    let client = scopeguard::guard(client, |client| drop(Object::take(client)));
    connections.execute_on(&client, &sql(before, time_limit(claim))).await?;
    Ok(ScopeGuard::into_inner(client))
}
