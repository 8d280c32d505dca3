//! Faults at random against a worker on a real broker, for as long as one likes.
//!
//! A producer keeps sending, a worker process on sled keeps consuming through a proxy, and both the broker and
//! the worker are stopped, killed and cut off. What happened is written down outside the store, and compared
//! with it after each death and at the end. `inbox` does the like to workers that share a PostgreSQL,
//! and `redis` to those that share a Redis.

pub mod amqp;
pub mod broker;
pub mod chain;
pub mod fault;
pub mod inbox;
pub mod kafka;
pub mod ledger;
pub mod producer;
pub mod redis;
pub mod run;
