//! The [`StepStore`] implementation.
//!
//! The steps of a key are a log in one string, which never expires. It is not a hash, because with `Placement::ById` the
//! user needs permission only for string commands. Of a step's entries, the first with the highest fencing token and
//! revision counts.
//!
//! | bytes | entry, with big-endian numbers |
//! |---|---|
//! | 8, 8, 4 | the time as a double, the fencing token, the revision |
//! | the rest | the name and the value, each after its length in 4 bytes |
//!
//! With `Placement::OneNode`, the key [`INDEX`] is a sorted set of the records that have steps. With `ById` a script
//! can't reach it, so it only marks that the store has ever had steps, and they are found with `SCAN`.

use std::cmp::Reverse;
use std::sync::atomic::Ordering::Relaxed;

use async_trait::async_trait;
use bytes::{Buf, BufMut, Bytes};
use einmal::claim::{Claim, Fence, Refusal};
use einmal::store::steps::{StepPage, StepStore, StepWrite, StoredStep, check_claim};
use einmal::{DedupKey, StoreError, StoreErrorKind, Timestamp};
use futures_util::future::try_join_all;
use redis::{Value, cmd};

use crate::batch::{StoreResult, key_results};
use crate::client::error::CallError;
use crate::client::{Call, Client, MAX_KEYS};
use crate::config::Placement;
use crate::list;
use crate::record::read_f64_as_u64;
use crate::scripts::{MARKER, READ_STEPS, REMOVE_STEPS, Script, WRITE_STEP};
use crate::store::RedisStore;

const INDEX: &str = "steps";

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl StepStore for RedisStore {
    async fn read_steps(&self, key: &DedupKey) -> StoreResult<Vec<StoredStep>> {
        let (steps, durable_before) = read(&self.client, key, false).await?;
        if steps.iter().all(|step| step.at.as_micros() < durable_before) {
            return Ok(steps);
        }
        // The writer may have died while it waited for the disk, and a handler must not build on a step that can be lost.
        Ok(read(&self.client, key, true).await?.0)
    }

    async fn write_step(&self, claim: &Claim, step: StepWrite) -> StoreResult<Result<(), Refusal>> {
        let client = &*self.client;
        if client.keys.placement == Placement::ById && !client.has_marked_steps.load(Relaxed) {
            let mut mark = Call::new(&MARKER, true);
            mark.key(client.keys.named(INDEX));
            mark.argument("1");
            client.call(mark).await.map_err(CallError::into_error)?;
            client.has_marked_steps.store(true, Relaxed);
        }
        let mut call = call_for(client, &WRITE_STEP, &claim.key, true);
        call.put_argument(|owner| {
            owner.put_u64(claim.generation.get());
            owner.put_u64(claim.fence.get());
            owner.put_slice(claim.token.as_bytes());
        });
        call.put_argument(|entry| {
            entry.put_u64(claim.fence.get());
            entry.put_u32(step.revision);
            for part in [step.name.as_bytes(), &step.value] {
                entry.put_u32(u32::try_from(part.len()).unwrap_or(u32::MAX));
                entry.put_slice(part);
            }
        });
        let unexpected = || CallError::unexpected_reply().error;
        let result = key_results(client.call(call).await, [&claim.key].into_iter()).next();
        let found = result.ok_or_else(unexpected)??.into_observed()?;
        let response = check_claim(found.record.as_ref(), claim, found.now);
        (response.is_ok() == found.is_written).then_some(response).ok_or_else(unexpected)
    }

    async fn remove_steps(&self, keys: Vec<(DedupKey, Fence)>) -> StoreResult<()> {
        let removals = keys.into_iter().map(|(key, up_to)| {
            let mut call = call_for(&self.client, &REMOVE_STEPS, &key, false);
            call.argument(up_to.get().to_be_bytes());
            self.client.call(call)
        });
        try_join_all(removals).await.map(drop).map_err(CallError::into_error)
    }

    async fn remove_step(&self, key: &DedupKey, name: &str, up_to: Fence) -> StoreResult<()> {
        let mut call = call_for(&self.client, &REMOVE_STEPS, key, true);
        call.argument(up_to.get().to_be_bytes());
        call.argument(name);
        self.client.call(call).await.map(drop).map_err(CallError::into_error)
    }

    /// With `Placement::ById`, this requires the `SCAN` permission once a step has been written. It can then miss keys
    /// whose slot migrates, or whose server restarts, between two pages.
    async fn keys_with_steps(&self, after: Option<Bytes>, limit: usize) -> StoreResult<StepPage> {
        let client = &*self.client;
        let limit = limit.clamp(1, MAX_KEYS);
        let index = client.keys.named(INDEX);
        if client.keys.placement == Placement::ById {
            let marker = client.command::<Option<String>>(&index, cmd("GET").arg(&index)).await;
            return match marker.map_err(CallError::into_error)? {
                Some(_) => list::keys_with_steps(client, after.as_deref(), limit).await,
                None => Ok(StepPage::default()),
            };
        }
        let start = [&b"("[..], after.as_deref().unwrap_or_default()].concat();
        let range =
            cmd("ZRANGE").arg(&index).arg(start).arg(&["+", "BYLEX", "LIMIT", "0"]).arg(limit).clone();
        let names: Vec<Vec<u8>> = client.command(&index, &range).await.map_err(CallError::into_error)?;
        Ok(StepPage {
            keys: names.iter().filter_map(|name| client.keys.parse_record_name(name)).collect(),
            next: names.get(limit - 1).cloned().map(Bytes::from),
        })
    }
}

/// Returns a call with the keys that `lua/steps/common.lua` expects.
fn call_for(client: &Client, script: &'static Script, key: &DedupKey, is_durable: bool) -> Call {
    let mut call = Call::new(script, is_durable);
    call.key(client.keys.steps(key));
    call.put_key(|name| client.keys.put_record(key, name));
    if client.keys.placement == Placement::OneNode {
        call.key(client.keys.named(INDEX));
    }
    call
}

/// Returns the steps of `key`, and the time before which the server's writes are known to be durable.
async fn read(client: &Client, key: &DedupKey, is_durable: bool) -> StoreResult<(Vec<StoredStep>, u64)> {
    let mut call = Call::new(&READ_STEPS, is_durable);
    call.key(client.keys.steps(key));
    call.argument(if is_durable { "1" } else { "0" });
    let reply = client.call(call).await.map_err(CallError::into_error)?;
    let [Value::BulkString(log)] = reply.values.as_slice() else {
        return Err(CallError::unexpected_reply().error);
    };
    let undecodable = || {
        let name = String::from_utf8_lossy(&client.keys.steps(key)).into_owned();
        let problem = format!("a step can't be read; to run all steps again, `DEL` the key {name:?}");
        StoreError::new(StoreErrorKind::Undecodable, problem).with_key(key)
    };
    Ok((decode(log).ok_or_else(undecodable)?, reply.durable_before))
}

fn decode(mut log: &[u8]) -> Option<Vec<StoredStep>> {
    let part = |log: &mut &[u8]| {
        let len = usize::try_from(log.try_get_u32().ok()?).ok()?;
        log.split_off(..len).map(<[u8]>::to_vec)
    };
    let mut steps = Vec::new();
    while !log.is_empty() {
        steps.push(StoredStep {
            at: Timestamp::from_micros(read_f64_as_u64(&mut log)?),
            fence: Fence::new(log.try_get_u64().ok()?),
            revision: log.try_get_u32().ok()?,
            name: String::from_utf8(part(&mut log)?).ok()?,
            value: part(&mut log)?.into(),
        });
    }
    steps.sort_by_cached_key(|step| (step.name.clone(), Reverse((step.fence, step.revision))));
    steps.dedup_by(|one, other| one.name == other.name);
    Some(steps)
}
