//! The conformance suite for a store's [queue](einmal::store::queue), and the helpers that its cases share.
//! [`queue_conformance!`](crate::queue_conformance!) generates a test for each case, using the same [`Harness`] as
//! the store suite.

pub mod accept;
pub mod amend;
pub mod dead;
pub mod delay;
pub mod erase;
pub mod handover;
pub mod in_order;
pub mod model;
pub mod order;
pub mod outcome;
pub mod pool;
pub mod races;
pub mod shards;

use std::time::Duration;

use bytes::Bytes;
use einmal::DedupStore;
use einmal::claim::Token;
use einmal::store::queue::{
    Counts, Entry, EntryId, History, ListKind, Listed, QueueName, QueueStore, Shard, ShardAssignment, Take,
    Taken, Verdict,
};

use super::Harness;
use super::fixture::Fixture;

/// Generates a test for each case of the [queue suite](mod@crate::conformance::queue). It is used like
/// [`conformance!`](crate::conformance!).
///
/// `without` can list `key_counts`.
#[macro_export]
macro_rules! queue_conformance {
    ([$harness:expr] $($group:ident::$case:ident,)+) => {
        $crate::__conformance_tests! { [$harness; queue] $($group::$case,)+ }
    };
    ($harness:expr $(, without = [$($missing:ident),* $(,)?])? $(,)?) => {
        $crate::__conformance_tests! {
            [$harness; queue $(omitted_queue_cases_do_not_apply [$($missing)*])?]
            outcome::entries_are_stored_with_their_outcome,
            outcome::refused_outcome_stores_no_entry,
            outcome::retried_outcome_stores_its_entries_once,
            outcome::entries_of_a_group_are_a_prefix,
            outcome::entry_is_removed_with_its_outcome,
            outcome::bodies_of_any_size_round_trip,
            order::unfinished_entries_are_taken_again,
            order::take_respects_count_and_byte_limits,
            order::deferred_entry_blocks_only_its_ordering_key,
            order::blocked_key_is_returned_in_limited_runs,
            order::delayed_entry_joins_the_queue_when_due,
            order::queues_are_isolated,
            shards::shard_has_one_holder_at_a_time,
            shards::stale_holder_changes_nothing,
            shards::holders_share_the_shards,
            shards::due_flag_reports_available_work,
            dead::dead_letter_retains_the_message_and_unblocks_its_key,
            dead::dead_letters_are_resent_or_discarded,
            dead::dead_letters_are_listed_and_read_by_number,
            dead::queue_listing_is_paginated,
            accept::accepted_key_has_one_entry,
            accept::accepted_key_does_not_expire,
            accept::keys_are_accepted_all_or_none [key_counts],
            accept::abandoned_key_can_be_accepted,
            accept::redrive_reopens_only_the_failed_generation,
            accept::concurrent_accepts_of_a_key_create_one_entry,
            accept::notes_live_as_long_as_their_entry,
            amend::cancelled_entry_is_removed_in_any_state,
            amend::waiting_entries_are_listed_with_their_delays,
            amend::rescheduled_entry_is_due_at_its_new_time,
            amend::only_waiting_work_is_amended,
            delay::only_a_delayed_entry_without_a_key_has_its_delay_ended,
            delay::operator_cancels_and_hurries_outbox_messages,
            delay::operator_cancels_and_hurries_jobs,
            erase::erasing_removes_only_the_content_of_an_outcome,
            erase::erasing_spares_unfinished_and_later_records,
            erase::duplicate_does_not_run_during_an_erasure,
            pool::members_take_the_oldest_entry_and_hand_it_back,
            pool::concurrent_members_get_different_entries,
            pool::reservations_end_with_the_membership,
            pool::pooled_entries_are_finished_without_shards,
            model::any_sequence_of_calls_keeps_order_and_counts,
            handover::handed_over_message_is_accepted_once,
            handover::refused_handover_is_not_overtaken,
            handover::finished_or_conflicting_message_holds_no_key,
            handover::placeholder_outlives_the_entry_of_its_redrive,
            handover::placeholder_blocks_its_key_and_keeps_its_record,
            handover::handover_keeps_the_time_of_a_blocked_key,
            handover::messages_are_handed_over_all_or_none [key_counts],
            handover::concurrent_handovers_store_one_entry,
            handover::follower_that_races_with_the_release_is_not_stranded,
            handover::blocked_keys_are_listed_and_counted,
            handover::first_entries_of_blocked_keys_are_read,
            handover::waking_makes_keys_due_unless_they_are_postponed,
            in_order::retry_is_taken_without_its_successors,
            in_order::runs_respect_their_limits,
            in_order::entry_added_during_a_run_waits_for_it,
            in_order::backlog_of_one_key_delays_no_other,
            in_order::due_retries_do_not_hide_a_healthy_backlog,
            in_order::due_keys_share_a_take_with_ready_entries,
            in_order::entry_can_wait_before_its_predecessor_is_removed,
            in_order::order_survives_a_crash,
            in_order::order_holds_after_a_take_from_shards,
            in_order::concurrent_workers_keep_the_order_of_each_key,
            races::racing_producers_and_workers_keep_the_order,
            in_order::amending_the_first_entry_makes_its_key_due,
        }
    };
}

const LEASE: Duration = Duration::from_secs(3600);
const MINUTE: Duration = Duration::from_secs(60);

fn name(name: &str) -> QueueName {
    QueueName::new(name).unwrap()
}

/// Creates an entry for the queue `q` with the body `text`. The ordering key is scrambled to resemble a real hash.
fn entry(key: u64, text: &str) -> Entry {
    let id = EntryId::from_bytes(*Token::random().as_bytes());
    let order = (key + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    Entry {
        queue: name("q"),
        id,
        order,
        delay: Duration::ZERO,
        body: Bytes::copy_from_slice(text.as_bytes()),
    }
}

fn text(body: &Bytes) -> &str {
    std::str::from_utf8(body).unwrap()
}

fn body_texts(taken: &[Taken]) -> Vec<&str> {
    taken.iter().map(|taken| text(&taken.body)).collect()
}

fn history(failures: u32) -> History {
    History { failures, postponed: 7, last_error: Some("it's \"ä\" \\ {,}".to_owned()) }
}

fn wait_verdict(delay: Duration) -> Verdict {
    Verdict::Wait { delay, history: history(1) }
}

fn dead_letter_verdict(reason: &str) -> Verdict {
    Verdict::Bury { reason: reason.to_owned(), history: history(2) }
}

/// A consumer that holds shard leases on a queue, as a relay does.
struct Holder<'a> {
    queue: &'a dyn QueueStore,
    name: QueueName,
    token: Token,
    shards: Vec<Shard>,
}

impl<H: Harness> Fixture<'_, H> {
    fn queue(&self) -> &dyn QueueStore {
        self.store.queue().expect("the store must have a queue")
    }

    async fn push(&self, entries: impl IntoIterator<Item = Entry>) {
        self.queue().push(entries.into_iter().collect()).await.unwrap();
    }

    async fn holder(&self) -> Holder<'_> {
        self.holder_for("q").await
    }

    async fn holder_for(&self, queue: &str) -> Holder<'_> {
        let mut holder =
            Holder { queue: self.queue(), name: name(queue), token: Token::random(), shards: Vec::new() };
        holder.hold().await;
        holder
    }

    async fn counts(&self) -> Counts {
        let all = self.queue().look().await.unwrap();
        all.into_iter().find(|counts| counts.queue == name("q")).unwrap_or_else(|| Counts::empty(name("q")))
    }

    async fn list(&self, kind: ListKind, limit: usize) -> Vec<Listed> {
        let mut all = Vec::new();
        let mut after = None;
        loop {
            let page = self.queue().list(&name("q"), kind, after, limit).await.unwrap();
            assert!(page.entries.len() <= limit);
            all.extend(page.entries);
            after = page.next;
            if after.is_none() {
                return all;
            }
        }
    }

    /// Crashes and reopens the store if it is durable.
    async fn crash_if_durable(self) -> Self {
        if self.store.capabilities().durable { self.crash().await.unwrap() } else { self }
    }
}

impl Holder<'_> {
    /// Acquires or renews the shard leases.
    async fn hold(&mut self) -> ShardAssignment {
        let assignment =
            self.queue.hold(self.token, vec![(self.name.clone(), LEASE)]).await.unwrap().remove(0);
        self.shards = assignment.leases.iter().map(|lease| lease.shard).collect();
        assignment
    }

    async fn release_shards(self) {
        self.queue.release(self.token, &self.name, None).await.unwrap();
    }

    fn take_request(&self, buffered: &[Taken], limit: usize) -> Take {
        let mut skip: Vec<_> = buffered.iter().map(|taken| taken.place.number).collect();
        skip.sort_unstable();
        Take { queue: self.name.clone(), shards: self.shards.clone(), skip, limit, bytes: usize::MAX }
    }

    /// Takes all available entries except those in `buffered`.
    async fn take_skipping(&self, buffered: &[Taken]) -> Vec<Taken> {
        let mut all = buffered.to_vec();
        for _ in 0..1000 {
            let batch = self.queue.take(self.take_request(&all, 1000)).await.unwrap();
            let is_end = batch.entries.is_empty() && !batch.more;
            all.extend(batch.entries);
            if is_end {
                return all.split_off(buffered.len());
            }
        }
        panic!("`take` never stops reporting more entries");
    }

    async fn take(&self) -> Vec<Taken> {
        self.take_skipping(&[]).await
    }

    async fn finish(&self, taken: &[Taken], verdict: Verdict) -> Vec<bool> {
        let verdicts = taken.iter().map(|taken| (taken.place, verdict.clone())).collect();
        self.queue.finish(&self.name, verdicts).await.unwrap()
    }

    /// Finishes each entry with `verdict`, and asserts that the store applies all of them.
    async fn apply(&self, taken: &[Taken], verdict: Verdict) {
        assert_eq!(self.finish(taken, verdict).await, vec![true; taken.len()]);
    }
}
