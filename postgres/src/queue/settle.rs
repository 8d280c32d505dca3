//! Writes to claimed keys that also change the queue, such as a completion that sends messages. One statement applies
//! both the plain write and its [`QueueChanges`].
//!
//! These writes are batched separately from plain writes, which must not fail because of a queue that they do not
//! use.

use einmal::claim::{SettleAnswer, SettleRequest};
use einmal::store::Groups;
use einmal::store::queue::QueueChanges;
use einmal::{DedupKey, StoreError};

use super::attach::{self, AttachArguments};
use super::{placeholders, with_remedy};
use crate::batch::BatchItem;
use crate::config::Names;
use crate::durability::preserve_commit_level;
use crate::error::CallError;
use crate::settle::{SettleArguments, applied, responses};
use crate::single_key::{self, COMPLETE};
use crate::store::StoreInner;

/// The general statement. Its subquery runs once, after all requests have been decided.
const MANY: &str = "WITH s AS MATERIALIZED (SELECT * FROM @@settle(@SETTLE) WITH ORDINALITY)
SELECT s.*, (SELECT @@queue_attach(@ATTACH, ARRAY(SELECT (a.answer < 9 AND a.changed) IS TRUE FROM s a))) FROM s";

#[derive(Debug)]
pub(super) struct Statements {
    many: String,
    one: String,
}

impl Statements {
    pub(super) fn new(names: &Names) -> Self {
        Self {
            many: preserve_commit_level(&names.render(
                &MANY.replace("@SETTLE", &placeholders(1, 12)).replace("@ATTACH", &placeholders(13, 22)),
            )),
            one: names
                .render(&format!("WITH done AS ({COMPLETE} RETURNING 1), {}", attach::one(8, "FROM done"))),
        }
    }
}

/// A write together with its queue changes.
pub(crate) struct WriteWithChanges {
    pub(super) request: SettleRequest,
    pub(super) changes: QueueChanges,
    /// The index among its caller's requests. It restores the order of the entries, because a call sorts its requests
    /// by key.
    pub(super) position: usize,
}

impl BatchItem for WriteWithChanges {
    type Response = SettleAnswer;

    fn key(&self) -> &DedupKey {
        self.request.key()
    }

    fn group(&self) -> Option<u32> {
        self.request.group
    }

    fn set_group(&mut self, group: u32) {
        self.request.set_group(group);
    }

    fn behind() -> SettleAnswer {
        SettleRequest::behind()
    }

    fn observe(&self, groups: &mut Groups, response: &Result<SettleAnswer, StoreError>) {
        self.request.observe(groups, response);
    }

    fn entry_bytes(&self) -> Option<usize> {
        let entries = &self.changes.entries;
        (!entries.is_empty()).then(|| entries.iter().map(|entry| entry.body.len() + size_of_val(entry)).sum())
    }

    async fn send(
        store: &StoreInner,
        items: &[&Self],
    ) -> Result<Vec<Result<SettleAnswer, StoreError>>, CallError> {
        let requests: Vec<_> = items.iter().map(|item| &item.request).collect();
        if items.iter().all(|item| item.changes.is_empty()) {
            return SettleRequest::send(store, &requests).await;
        }
        let mut in_order: Vec<(i32, &&Self)> = (1..).zip(items).collect();
        in_order.sort_by_key(|(_, item)| item.position);
        let attach = AttachArguments::new(in_order.into_iter().map(|(owner, item)| (owner, &item.changes)));
        let sql = &store.queue.settle;
        if let (true, [request], Some(entry)) =
            (store.has_session_state(), requests.as_slice(), attach.single_entry_params())
            && let Some(response) =
                single_key::complete(store, request, &sql.one, &entry).await.map_err(with_remedy)?
        {
            return Ok(vec![Ok(response)]);
        }
        let arguments = SettleArguments::new(store, requests.iter().copied());
        let params: Vec<_> = arguments.params().into_iter().chain(attach.params()).collect();
        let rows = store.connections.query(&sql.many, &params).await.map_err(with_remedy)?;
        Ok(responses(&requests, &rows))
    }

    fn after_send(store: &StoreInner, items: &[&Self], results: &[Result<SettleAnswer, StoreError>]) {
        store.remember_committed(applied(items.iter().map(|item| &item.request), results));
    }

    fn on_contention(&self, error: StoreError) -> Result<SettleAnswer, StoreError> {
        self.request.on_contention(error)
    }
}
