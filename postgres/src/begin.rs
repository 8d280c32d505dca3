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
use crate::session::Object;
use crate::store::Inner;

/// PostgreSQL's longest time-out.
const MOST_MILLIS: u128 = i32::MAX as u128;

/// In milliseconds. What stands still for longer than its lease may have lost its claim, and must not lock others out.
pub(crate) fn time_limit(claim: &Claim) -> u128 {
    claim.rules.lease.as_millis().clamp(1, MOST_MILLIS)
}

const BEGIN: &str = "BEGIN ISOLATION LEVEL READ COMMITTED READ WRITE";
pub(crate) const COMMIT_AND_BEGIN: &str = "COMMIT; BEGIN ISOLATION LEVEL READ COMMITTED READ WRITE";

/// A transaction that is begun ahead of its handler.
pub(crate) struct Ahead {
    sent_at: Instant,
    next: Option<Token>,
}

impl Ahead {
    /// To go with the commit of `requests`, if it will be needed. Behind a pooler it would keep a connection from others.
    pub(crate) fn after(store: &Inner, requests: &[SettleRequest]) -> Option<Self> {
        let last = requests.last().filter(|_| store.keeps_sessions())?;
        let next = (last.verb == Verb::Started).then_some(last.claim.token);
        (next.is_some() || store.connections.handlers_wait()).then(|| Self { sent_at: Instant::now(), next })
    }

    /// Its `now()` must not lie before the message that `claim` follows.
    fn fits(&self, claim: &Claim, asked_at: Instant) -> bool {
        self.next == Some(claim.token) || asked_at <= self.sent_at
    }
}

/// A connection in a transaction for `claim`; one that nobody has used if it must be `new`.
pub(crate) async fn begin(store: &Inner, claim: &Claim, new: bool) -> Result<Object, Trouble> {
    let (connections, asked_at, limit) = (&store.connections, Instant::now(), time_limit(claim));
    let mut client = if new { connections.new_for_handler().await } else { connections.for_handler().await }?;
    let has_limit = client.time_limit.replace(limit) == Some(limit);
    let end = match client.ahead.take() {
        Some(ahead) if has_limit && ahead.fits(claim, asked_at) => return Ok(client),
        Some(_) => "ROLLBACK; ",
        None => "",
    };
    let set = |of| {
        format!(
            "SET {of} idle_in_transaction_session_timeout = {limit}; SET {of} statement_timeout = {limit}"
        )
    };
    let sql = match (store.keeps_sessions(), has_limit) {
        (true, true) => format!("{end}{BEGIN}"),
        (true, false) => format!("{end}BEGIN; {}; {COMMIT_AND_BEGIN}", set("SESSION")),
        (false, _) => format!("{BEGIN}; {}", set("LOCAL")),
    };
    // As to a server that takes no writes since a failover, or where nobody waits for its answer any more: the next
    // one must not get it.
    let client = scopeguard::guard(client, |client| drop(Object::take(client)));
    connections.execute_on(&client, &sql).await?;
    Ok(ScopeGuard::into_inner(client))
}
