//! Settles with what is attached to them: one statement, around the one that settles alone.
//!
//! They gather apart from plain settles, which must not fail for the sake of a queue that they don't use.

use einmal::claim::{SettleAnswer, SettleRequest};
use einmal::store::Groups;
use einmal::store::queue::Attached;
use einmal::{DedupKey, StoreError};

use super::attach::{self, Attach};
use super::{explained, places};
use crate::alone::{self, COMPLETE};
use crate::batch::Item;
use crate::config::Names;
use crate::durability::keep_level;
use crate::error::Trouble;
use crate::settle::{Arguments, answers, applied};
use crate::store::Inner;

/// The subquery is run once, when all requests are decided.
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
            many: keep_level(
                &names
                    .write_into(&MANY.replace("@SETTLE", &places(1, 12)).replace("@ATTACH", &places(13, 22))),
            ),
            one: names.write_into(&format!(
                "WITH done AS ({COMPLETE} RETURNING 1), {}",
                attach::one(8, "FROM done")
            )),
        }
    }
}

pub(crate) struct Sending {
    pub(super) request: SettleRequest,
    pub(super) attached: Attached,
    /// Among those of its caller. A call has its requests in the order of their keys.
    pub(super) place: usize,
}

impl Item for Sending {
    type Answer = SettleAnswer;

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

    fn saw(&self, groups: &mut Groups, answer: &Result<SettleAnswer, StoreError>) {
        self.request.saw(groups, answer);
    }

    fn sent_bytes(&self) -> Option<usize> {
        let entries = &self.attached.entries;
        (!entries.is_empty()).then(|| entries.iter().map(|entry| entry.body.len() + size_of_val(entry)).sum())
    }

    async fn send(store: &Inner, items: &[&Self]) -> Result<Vec<Result<SettleAnswer, StoreError>>, Trouble> {
        let requests: Vec<_> = items.iter().map(|item| &item.request).collect();
        if items.iter().all(|item| item.attached.is_empty()) {
            return SettleRequest::send(store, &requests).await;
        }
        let mut in_order: Vec<(i32, &&Self)> = (1..).zip(items).collect();
        in_order.sort_by_key(|(_, item)| item.place);
        let attach = Attach::of(in_order.into_iter().map(|(owner, item)| (owner, &item.attached)));
        let sql = &store.queue.settle;
        if let (true, [request], Some(entry)) =
            (store.keeps_sessions(), requests.as_slice(), attach.params_of_one())
            && let Some(answer) =
                alone::complete(store, request, &sql.one, &entry).await.map_err(explained)?
        {
            return Ok(vec![Ok(answer)]);
        }
        let arguments = Arguments::of(store, requests.iter().copied());
        let params: Vec<_> = arguments.params().into_iter().chain(attach.params()).collect();
        let rows = store.connections.query(&sql.many, &params).await.map_err(explained)?;
        Ok(answers(&requests, &rows))
    }

    fn sent(store: &Inner, items: &[&Self], results: &[Result<SettleAnswer, StoreError>]) {
        store.committed(applied(items.iter().map(|item| &item.request), results));
    }

    fn contended(&self, error: StoreError) -> Result<SettleAnswer, StoreError> {
        self.request.contended(error)
    }
}
