//! Chaos tests, which inject random faults into workers and real servers for a configurable time.
//!
//! In the module [`run`], a producer sends continuously while a worker process with a sled store consumes through a
//! proxy. The broker and the worker are paused, killed and disconnected. The worker logs its activity to files
//! outside the store, and these logs are compared with the store after each exit of the worker and at the end.
//!
//! The modules [`inbox`] and [`redis`] do the same for workers that share a PostgreSQL or Redis store, and [`chain`]
//! does it for a pipeline of workers with outboxes. [`pull`] tests NATS and SQS, and [`service`] the README's program.

pub mod amqp;
pub mod broker;
pub mod chain;
pub mod fault;
pub mod inbox;
pub mod kafka;
pub mod ledger;
pub mod producer;
pub mod pull;
pub mod redis;
pub mod run;
pub mod service;
