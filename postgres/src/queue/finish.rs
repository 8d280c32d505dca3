//! Builds the arguments of the SQL function `queue_finish` from an ordered list of dispositions ([`Verdict`]s). The
//! function ignores their order, so dispositions that would have no effect are left out.

use std::collections::HashMap;

use einmal::store::queue::{EntryLocation, History, QueueName, Verdict};
use tokio_postgres::types::Type;

use super::shard_number;
use crate::pool::Param;
use crate::record::{fence_to_sql, micros};

/// The arguments of `queue_finish`.
#[derive(Default)]
pub(super) struct FinishArguments<'a> {
    queue: &'a str,
    shards: Vec<i32>,
    fences: Vec<i64>,
    orders: Vec<i64>,
    numbers: Vec<i64>,
    delays: Vec<Option<i64>>,
    reasons: Vec<Option<&'a str>>,
    failures: Vec<Option<i64>>,
    postponed: Vec<Option<i64>>,
    errors: Vec<Option<&'a [u8]>>,
}

impl<'a> FinishArguments<'a> {
    /// Keeps, for each entry, the first disposition that removes the entry and the last `Wait` before that.
    pub(super) fn new(queue: &'a QueueName, verdicts: &'a [(EntryLocation, Verdict)]) -> Self {
        let mut effective: HashMap<&EntryLocation, [Option<usize>; 2]> =
            HashMap::with_capacity(verdicts.len());
        for (index, (location, verdict)) in verdicts.iter().enumerate() {
            match (effective.entry(location).or_default(), verdict) {
                ([wait, None], Verdict::Wait { .. }) => *wait = Some(index),
                ([_, end @ None], _) => *end = Some(index),
                _ => {}
            }
        }
        let mut effective: Vec<usize> = effective.into_values().flatten().flatten().collect();
        effective.sort_unstable();
        let mut all = Self { queue: queue.as_str(), ..Self::default() };
        for (location, verdict) in effective.into_iter().filter_map(|index| verdicts.get(index)) {
            let (delay, reason, history): (_, _, Option<&History>) = match verdict {
                Verdict::Done => (None, None, None),
                Verdict::Wait { delay, history } => (Some(micros(*delay)), None, Some(history)),
                Verdict::Bury { reason, history } => (None, Some(reason.as_str()), Some(history)),
            };
            all.shards.push(shard_number(location.shard.number));
            all.fences.push(fence_to_sql(location.shard.fence));
            all.orders.push(location.order.cast_signed());
            all.numbers.push(location.number.cast_signed());
            all.delays.push(delay);
            all.reasons.push(reason);
            all.failures.push(history.map(|history| history.failures.into()));
            all.postponed.push(history.map(|history| history.postponed.into()));
            all.errors.push(history.and_then(|history| history.last_error.as_deref()).map(str::as_bytes));
        }
        all
    }

    pub(super) fn params(&self) -> [Param<'_>; 10] {
        [
            (&self.queue, Type::TEXT),
            (&self.shards, Type::INT4_ARRAY),
            (&self.fences, Type::INT8_ARRAY),
            (&self.orders, Type::INT8_ARRAY),
            (&self.numbers, Type::INT8_ARRAY),
            (&self.delays, Type::INT8_ARRAY),
            (&self.reasons, Type::TEXT_ARRAY),
            (&self.failures, Type::INT8_ARRAY),
            (&self.postponed, Type::INT8_ARRAY),
            (&self.errors, Type::BYTEA_ARRAY),
        ]
    }
}
