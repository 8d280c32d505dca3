//! The pages that display the store's state. The handlers that change it are in the `actions` module.

pub(crate) mod audit;
pub(crate) mod content;
pub(crate) mod dead_letter;
pub(crate) mod dead_letters;
mod held_keys;
pub(crate) mod keys;
pub(crate) mod message;
pub(crate) mod not_found;
pub(crate) mod overview;
pub(crate) mod queue;
pub(crate) mod queues;
pub(crate) mod redrives;
pub(crate) mod search;
