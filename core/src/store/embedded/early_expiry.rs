//! Implements `expire_completed` for the embedded store: lists a page, and removes its old records in one write.

use tokio::sync::oneshot;

use super::handle::StoreHandle;
use super::listing;
use super::shared_state::Step;
use super::writer::{MAX_BYTES, MAX_WRITES, WriterJob};
use crate::claim::{Phase, Record};
use crate::error::StoreError;
use crate::outcome::{Outcome, StoredResult};
use crate::store::{ExpireRequest, ExpiredPage};

impl StoreHandle {
    pub(super) async fn expire_completed(&self, request: &ExpireRequest) -> Result<ExpiredPage, StoreError> {
        let (records, mut page) = request.select(listing::list(&self.shared, request.query()).await?);
        let mut records = records.iter();
        while !records.as_slice().is_empty() {
            // Nothing may await or return between here and the send, because the keys would stay reserved.
            let permit = self.permit().await?;
            let mut writes = Vec::new();
            let mut bytes = 0;
            let mut result = Ok(());
            for (key, listed) in records.by_ref() {
                match self.shared.change(key, |record| request.decide(record)) {
                    Ok(Step::Write(_, write)) => writes.push(write),
                    // Any write in flight replaces or removes the old outcome.
                    Ok(Step::Done(_) | Step::Wait(_)) => {}
                    Err(error) => result = Err(error),
                }
                bytes += chunked_bytes(listed);
                if result.is_err() || writes.len() >= MAX_WRITES || bytes >= MAX_BYTES as u64 {
                    break;
                }
            }
            page.expired += writes.len() as u64;
            let (done, write_status) = oneshot::channel();
            permit.send(WriterJob::Write { writes, done });
            self.write_status(write_status).await?;
            result?;
        }
        if page.next.is_none() && !request.dry_run {
            self.shared.request_reclaim();
        }
        Ok(page)
    }
}

/// Returns the length of a long result, which stays in memory until its removal is durable.
const fn chunked_bytes(listed: &Record) -> u64 {
    match listed.phase {
        Phase::Completed(Outcome { result: StoredResult::NotKept { len }, .. }) => len,
        _ => 0,
    }
}
