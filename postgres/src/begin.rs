//! The beginning of a handler's transaction.
//!
//! Where the next handler is about to start, or waits for a connection, its `BEGIN` goes with the `COMMIT` before it. That
//! saves one round trip in three. Should nobody come, the open transaction holds no lock, and the server ends it after a lease.
//!
//! A `BEGIN` is always answered before its handler starts. Had it failed unseen, the handler's writes would commit by themselves.

use std::time::Duration;

use einmal::claim::{Claim, SettleRequest, Token, Verb};
use scopeguard::ScopeGuard;
use tokio::time::Instant;

use crate::error::Trouble;
use crate::session::Object;
use crate::store::Inner;

/// PostgreSQL's longest time-out.
const MOST_MILLIS: u128 = i32::MAX as u128;

/// The statement that stores the outcome has the handler's limit too.
const LEAST_RUN: Duration = Duration::from_secs(1);

/// When the server ends what must not lock others out any longer, in milliseconds.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct TimeLimits {
    /// What stands still for longer than its lease may have lost its claim.
    pub(crate) idle: u128,
    /// Nobody waits for it after `max_run` either, and not each client can cancel it.
    pub(crate) statement: u128,
    /// Before either of them: those are charged, and a lock that another holds is not this message's fault. A
    /// `lock_timeout` of the user's stays.
    pub(crate) lock: u128,
}

impl TimeLimits {
    pub(crate) fn of(claim: &Claim, max_run: Duration) -> Self {
        let idle = claim.rules.lease.as_millis().clamp(1, MOST_MILLIS);
        let run = max_run.max(LEAST_RUN).as_millis();
        Self { idle, statement: idle.min(run), lock: (idle - idle / 10).min(run / 2) }
    }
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
pub(crate) async fn begin(
    store: &Inner,
    claim: &Claim,
    limits: TimeLimits,
    new: bool,
) -> Result<Object, Trouble> {
    let (connections, asked_at) = (&store.connections, Instant::now());
    let mut client = if new { connections.new_for_handler().await } else { connections.for_handler().await }?;
    let has_limits = client.time_limits.replace(limits) == Some(limits);
    let end = match client.ahead.take() {
        Some(ahead) if has_limits && ahead.fits(claim, asked_at) => return Ok(client),
        Some(_) => "ROLLBACK; ",
        None => "",
    };
    let set = |is_local: bool| {
        let (TimeLimits { idle, statement, lock }, of) = (limits, if is_local { "LOCAL" } else { "SESSION" });
        format!(
            "SET {of} idle_in_transaction_session_timeout = {idle}; SET {of} statement_timeout = {statement};
            SELECT set_config('lock_timeout', '{lock}', {is_local}) WHERE current_setting('lock_timeout') = '0'"
        )
    };
    let sql = match (store.keeps_sessions(), has_limits) {
        (true, true) => format!("{end}{BEGIN}"),
        (true, false) => format!("{end}BEGIN; RESET lock_timeout; {}; {COMMIT_AND_BEGIN}", set(false)),
        (false, _) => format!("{BEGIN}; {}", set(true)),
    };
    // As to a server that takes no writes since a failover, or where nobody waits for its answer any more: the next
    // one must not get it.
    let client = scopeguard::guard(client, |client| drop(Object::take(client)));
    connections.execute_on(&client, &sql).await?;
    Ok(ScopeGuard::into_inner(client))
}
