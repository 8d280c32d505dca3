//! Keeps the key of a dead letter without an ID held while its message is redriven under another ID.

use super::candidate::Candidate;
use crate::error::StoreError;
use crate::message::stand_in::is_stand_in;
use crate::operator::{Operator, join_calls};
use crate::queue_format::successors;

impl Operator {
    /// Stores the [`successors`] of those `candidates` that have a stand-in ID. Call it before they are enqueued.
    pub(crate) async fn store_successors(&self, candidates: Vec<&Candidate>) -> Result<(), StoreError> {
        let mut calls = Vec::new();
        for candidate in candidates {
            let own = candidate.stored.key().filter(|own| is_stand_in(own.id().as_str()));
            let Some(stand_in) = own else { continue };
            // An event without an ID becomes a dead letter of its own.
            let key_of = |part: &Candidate| {
                if part.lacks_key(None) { part.stored.key() } else { Some(part.key.clone()) }
            };
            let keys: Vec<_> =
                candidate.parts().iter().filter_map(key_of).filter(|key| *key != stand_in).collect();
            if !keys.is_empty() {
                calls.push(async move { successors::write(&self.store, &stand_in, &keys).await });
            }
        }
        join_calls(calls).await.map(drop)
    }
}
