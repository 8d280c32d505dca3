//! Tests of the commits that insert the next message's outcome in their own request.

use std::time::Duration;

use einmal::__private::tx_capacity::TxSlot;
use einmal::claim::{Claim, SettleRequest, Transition};
use einmal::store::single_write::{Begin, Finish, Finished, NewKey, SingleWriteStore};
use einmal::worker::Lanes;
use einmal::{DedupStore, InboxMode, TransactionalStore};
use einmal_services::wait::until_async;

use super::{Hook, MESSAGES, ONE_SLOT, Pool, Rig, new_id};
use crate::common::ledger::Sql;
use crate::common::proxy::recording;
use crate::common::{Schema, WAIT_TIMEOUT, claim, request, until_row};
use crate::inbox_modes::{begin, commit, look_up};

const TIME_LIMIT: Duration = Duration::from_secs(300);

/// An open transaction that has its outcome.
struct Write<P: Pool> {
    claim: Claim,
    tx: P::Tx,
}

impl<P: Pool> Rig<P> {
    async fn new_key(&self) -> Claim {
        look_up(&self.inbox, request(&new_id())).await
    }

    /// Begins a single write as a direct run does. An attempt that has to repair its connection begins nothing.
    async fn begin_write(&self, slot: &mut TxSlot, at_commit: &str) -> Write<P> {
        slot.mark_direct();
        for _ in 0..=ONE_SLOT {
            let claim = self.new_key().await;
            slot.record_run(&claim, Duration::ZERO, TIME_LIMIT);
            let begin =
                Begin { keys: &[NewKey { claim: &claim, fingerprint: None }], time_limit: TIME_LIMIT };
            if let Some(tx) = self.inbox.begin_with_outcomes(begin).await.unwrap() {
                return self.handle(Write { claim, tx }, at_commit).await;
            }
        }
        panic!("no connection of the pool was usable");
    }

    async fn handle(&self, mut write: Write<P>, at_commit: &str) -> Write<P> {
        let id = write.claim.key.id().as_str();
        let note = format!("INSERT INTO @.seen VALUES ('{id}', $${at_commit}$$)");
        write.tx.run(self.schema.sql(&note)).await.unwrap();
        write
    }

    /// Commits, and returns the transaction of `next` if that has begun.
    async fn commit_before(&self, Write { claim, tx }: Write<P>, next: Claim) -> Option<Write<P>> {
        let key = claim.key.clone();
        let completed = &[SettleRequest { claim, verb: Transition::Complete { result: None }, group: None }];
        let begin = Begin { keys: &[NewKey { claim: &next, fingerprint: None }], time_limit: TIME_LIMIT };
        let finished = self.inbox.commit_outcomes(tx, Finish { completed, unused: &[], next: Some(begin) });
        let Finished::Committed(tx) = finished.await.unwrap() else { panic!("the commit had a conflict") };
        assert_eq!(self.inbox.get(&key).await.unwrap().unwrap().phase_name(), "completed");
        tx.map(|tx| Write { claim: next, tx })
    }

    /// Repeats two messages until the first begins the second, which a busy machine can prevent at any time.
    async fn until_successor(&self) {
        let has_successor = async || {
            let (mut slot, next) = (self.slot().await, self.new_key().await);
            let first = self.begin_write(&mut slot, "SELECT").await;
            let Some(second) = self.commit_before(first, next).await else { return false };
            let Write { claim, tx } = self.handle(second, "SELECT").await;
            commit(&self.inbox, claim, tx).await.unwrap()
        };
        until_async("a successor", WAIT_TIMEOUT, has_successor).await;
    }

    async fn assert_no_successor(&self, next: Claim, at_commit: &str) {
        let first = self.begin_write(&mut self.slot().await, at_commit).await;
        assert!(self.commit_before(first, next).await.is_none(), "{at_commit}");
        self.until_idle().await;
    }
}

pub(super) async fn commit_begins_its_successor_with_the_usual_timeouts<P: Pool>() {
    let Some(schema) = Schema::create().await else { return };
    for (options, lock_timeout) in [("", "27s"), ("?options=-c%20lock_timeout%3D7s", "7s")] {
        let address = format!("{}{options}", schema.address());
        let rig = Rig::<P>::new(&schema, schema.store().await, &address, ONE_SLOT, Hook::WithoutSql).await;
        rig.until_successor().await;
        let seen = "SELECT concat(count(*) = count(DISTINCT tx), string_agg(DISTINCT timeouts::text, ' ')) FROM @.seen";
        assert_eq!(schema.select_text(seen).await, format!("t{{5min,{lock_timeout},5min}}"));
    }
    let records = schema.select_text("SELECT count(*)::text FROM @.records").await;
    assert_eq!(schema.store().await.stats().await.unwrap().keys.to_string(), records);
}

pub(super) async fn commit_succeeds_whatever_keeps_its_successor_from_beginning<P: Pool>() {
    let Some(rig) = Rig::<P>::create(ONE_SLOT).await else { return };
    let claimed = rig.new_key().await;
    claim(&rig.inbox, claimed.key.id().as_str()).await;
    rig.assert_no_successor(claimed, "SELECT").await;

    let (other, locked) = (rig.schema.store().await, rig.new_key().await);
    let holder = begin(&other, locked.key.id().as_str()).await;
    rig.assert_no_successor(locked, "SELECT").await;
    drop(holder);

    // After a slow commit, the chained transaction's `now()` is too old.
    rig.assert_no_successor(rig.new_key().await, "SELECT pg_sleep(0.06)").await;

    // A migration gets its lock as soon as the commit has released the table.
    let (migration, watcher, next) =
        (rig.schema.client().await, rig.schema.client().await, rig.new_key().await);
    let Write { claim, tx } = rig.begin_write(&mut rig.slot().await, "SELECT").await;
    let lock = rig.schema.sql("BEGIN; LOCK @.records IN EXCLUSIVE MODE");
    let commit = async {
        let is_waiting = "SELECT FROM pg_locks WHERE relation = '@.records'::regclass AND NOT granted";
        until_row(&watcher, &rig.schema.sql(is_waiting)).await;
        let began = tokio::time::Instant::now();
        assert!(rig.commit_before(Write { claim, tx }, next).await.is_none());
        assert!(began.elapsed() < request("any").rules.lease / 2, "the commit has waited for the table");
    };
    tokio::join!(migration.batch_execute(&lock), commit).0.unwrap();
    migration.batch_execute("ROLLBACK").await.unwrap();
    rig.until_successor().await;

    // The connection becomes read-only between the check and the next insert.
    rig.assert_no_successor(rig.new_key().await, "SET default_transaction_read_only = on").await;
    rig.until_successor().await;

    // Another connection has hit a stale statement, and this one has older statements too.
    let (next, first) = (rig.new_key().await, rig.begin_write(&mut rig.slot().await, "SELECT").await);
    let stale = std::io::Error::other(einmal_postgres::__private::STALE_PLAN);
    rig.inbox.handler_error(&next, &stale).unwrap();
    assert!(rig.commit_before(first, next).await.is_none());
    rig.until_successor().await;
}

pub(super) async fn successors_return_their_connection_within_a_second<P: Pool>() {
    let Some(rig) = Rig::<P>::create(ONE_SLOT).await else { return };
    let mut write = rig.begin_write(&mut rig.slot().await, "SELECT").await;
    for _ in 0..4 {
        write.tx.run("SELECT pg_sleep(0.25)".to_owned()).await.unwrap();
        let Some(next) = rig.commit_before(write, rig.new_key().await).await else { return };
        write = next;
    }
    panic!("the connection was kept");
}

pub(super) async fn busy_worker_sends_most_inserts_with_a_commit<P: Pool>() {
    let Some(schema) = Schema::create().await else { return };
    let (proxy, sent) = recording(schema.address()).await;
    let rig = Rig::<P>::new(&schema, schema.store().await, &proxy.address, 4, Hook::WithoutSql).await;
    for lanes in [Lanes::None, Lanes::Partition] {
        sent.lock().unwrap().clear();
        rig.work(InboxMode::SingleWrite, lanes, MESSAGES).await;
        let joined = String::from_utf8_lossy(&sent.lock().unwrap()).matches("begin_write(").count();
        assert!(joined > MESSAGES / 2, "{lanes:?}: {joined}");
    }
    let seen = schema.select_text("SELECT concat(count(*), ' ', count(DISTINCT id)) FROM @.seen").await;
    assert_eq!(seen, format!("{0} {0}", 2 * MESSAGES));
}
