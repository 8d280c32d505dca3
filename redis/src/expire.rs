//! Implements `expire_completed`: lists a page, and removes its old records.
//!
//! The removals make the server shrink its hash table, and `SCAN` then repeats the keys just before its cursor. So the
//! cursor of a step also has hashes of the last records that stay, which are not counted again.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use bytes::Bytes;
use einmal::store::{ExpireRequest, ExpiredPage};
use einmal::{StoreError, StoreErrorKind, Timestamp};
use futures_util::future::join_all;

use crate::batch::{self, StoreResult};
use crate::client::Client;
use crate::scripts::EXPIRE;
use crate::{list, record};

/// Only keys of one bucket are repeated, and a bucket has far fewer than this.
const REMEMBERED: usize = 128;

pub(crate) async fn step(client: &Client, mut request: ExpireRequest) -> StoreResult<ExpiredPage> {
    let invalid = || StoreError::new(StoreErrorKind::Misuse, "`after` is not from a step of this store");
    let cursor = request.after.as_deref().map(postcard::from_bytes::<(Bytes, Vec<u64>)>);
    let (after, counted) = cursor.transpose().map_err(|_| invalid())?.unzip();
    let mut counted = counted.unwrap_or_default();
    request.after = after;

    let mut listed = list::page(client, &request.query()).await?;
    listed.records.retain(|(key, record)| {
        let is_removed = !request.dry_run && request.decide(Some(record)).1;
        is_removed || is_new(&mut counted, key.id().as_str())
    });
    let (records, mut page) = request.select(listed);
    let next = page.next.map(|next| postcard::to_vec(&(next, counted)));
    page.next = next.transpose().map_err(|_| invalid())?.map(Bytes::from);

    let completed_by = record::micros(request.completed_by.since(Timestamp::MIN));
    let argument = [&record::NO_GROUP[..], &completed_by.to_be_bytes()].concat();
    let calls = records.iter().map(|(key, _)| batch::write_one(client, &EXPIRE, key, argument.clone()));
    for ((key, _), found) in records.iter().zip(join_all(calls).await) {
        let found = found?;
        page.expired += u64::from(found.verify_change(key, request.decide(found.record.as_ref()))?);
    }
    Ok(page)
}

/// Adds `id` to `counted`, and returns `false` if it was there already.
fn is_new(counted: &mut Vec<u64>, id: &str) -> bool {
    let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(id);
    if counted.contains(&hash) {
        return false;
    }
    counted.push(hash);
    counted.drain(..counted.len().saturating_sub(REMEMBERED));
    true
}
