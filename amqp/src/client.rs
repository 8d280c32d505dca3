//! All code that communicates with the broker.
//!
//! | module | purpose |
//! |---|---|
//! | `consumer` | runs the reconnect loop |
//! | `connection`, `tls` | open connections |
//! | `channel` | receives and acknowledges the deliveries of one channel |
//! | `channel_error`, `close` | end a channel, after an error or gracefully |
//! | `subscription` | subscribes to the queue only while the store is available |
//! | `takeover` | delays a subscription that would break the order |
//! | `monitor`, `lag`, `starvation` | poll the queue, count its waiting messages, and detect a consumer that receives nothing |
//! | `samples` | tells the job queues that follow the consumer when the earlier messages are settled |
//! | `prefetch` | adapts the prefetch count to the consumer timeout |
//! | `queues`, `custom_queue`, `deletion` | declare queues, and report one that was deleted |
//! | `bindings`, `exchange_checks` | declare exchanges, keep the queue bound to them, and warn of options that don't fit |
//! | `inspect`, `arguments` | read the arguments of queues that Einmal did not declare |
//! | `loss_checks` | finds the ways in which those queues lose messages |
//! | `check` | reports what a worker would find, without changing anything |
//! | `origin` | identifies the cluster and vhost of the queue |
//! | `delivery_limit`, `rescue`, `old_handlers` | protect messages that approach a quorum queue's delivery limit |
//! | `dropped` | reports the messages that have exceeded it |
//! | `publisher` | publishes with publisher confirms |
//! | `replies` | publishes replies and moved-back dead letters before their ack |
//! | `requeue` | republishes messages to a delay queue or to their own queue |
//! | `wire` | is a frame-level client, for messages that lapin can't parse |
//! | `unreadable` | dead-letters the messages that lapin can't parse |
//! | `dead_letter_reader` | reads a dead-letter queue for the collector |

pub(crate) mod arguments;
pub(crate) mod bindings;
pub(crate) mod channel;
pub(crate) mod channel_error;
pub(crate) mod check;
mod close;
pub(crate) mod connection;
pub(crate) mod consumer;
pub(crate) mod custom_queue;
pub(crate) mod dead_letter_reader;
mod deletion;
pub(crate) mod delivery_limit;
mod dropped;
mod exchange_checks;
pub(crate) mod inspect;
mod lag;
mod loss_checks;
pub(crate) mod monitor;
mod old_handlers;
mod origin;
mod persistence;
pub(crate) mod prefetch;
pub(crate) mod publisher;
pub(crate) mod queues;
pub(crate) mod replies;
pub(crate) mod requeue;
pub(crate) mod rescue;
pub(crate) mod samples;
mod starvation;
pub(crate) mod subscription;
pub(crate) mod takeover;
pub(crate) mod tls;
pub(crate) mod unreadable;
pub(crate) mod wire;
