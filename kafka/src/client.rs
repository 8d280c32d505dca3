//! All code that communicates with the broker through librdkafka.
//!
//! The *poll thread* owns the client. Helper threads make the calls that can block.
//!
//! | module | purpose |
//! |---|---|
//! | `consumer` | starts and stops the poll thread |
//! | `session` | holds one librdkafka client and its helper threads |
//! | `poll`, `context`, `state` | are the poll thread's loop, the client's callbacks, and their shared state |
//! | `commit`, `metadata`, `probe`, `topics` | are the helper threads |
//! | `threads` | owns all threads, and joins them before the process exits |
//! | `stalls` | decides when a client that has stopped fetching is replaced |
//! | `throttles` | tells a broker's quota from a stalled client |
//! | `monitor` | derives consumer lag and health issues from the client's statistics |
//! | `health` | turns the client's errors into health issues |
//! | `membership` | detects a consumer that can't join its group, or whose session has expired |
//! | `fatal` | decides whether a new client can recover from a fatal error |
//! | `subscription` | hides the differences between the group protocols in patterns and missing topics |
//! | `survey` | shows the worker where a new consumer would start, and subscribes once the worker allows it |
//! | `topic_ids` | detects a topic that was deleted and recreated |
//! | `lost_offsets` | warns of a group that has lost all its offsets for a topic |
//! | `log_check` | reports log lines of librdkafka that are missing or not recognized |
//! | `start_offset` | validates the committed offset of a newly assigned partition |
//! | `store_position` | rewinds the partitions whose writes the store has lost, as the worker directs |
//! | `resets`, `corrupt_batch` | explain offset resets and checksum errors |
//! | `rotation` | replaces the consumer when its password changes |
//! | `producer` | publishes dead letters and relayed messages |
//! | `auxiliary` | creates the clients that join no group |
//! | `topic_checks`, `loss_checks` | check the settings and the replicas of topics |
//! | `access_checks`, `offset_checks` | check the login, the ACLs and the group's offsets |
//! | `advertised` | checks that the advertised brokers can be reached |
//! | `progress` | reads the offsets of the group that a rebuild replaces |
//! | `follow` | tells a job queue whether the group has passed an earlier end of its topics |
//! | `scan` | reads a dead-letter topic without joining the group |

pub(crate) mod access_checks;
pub(crate) mod advertised;
pub(crate) mod auxiliary;
pub(crate) mod commit;
pub(crate) mod consumer;
pub(crate) mod context;
pub(crate) mod corrupt_batch;
pub(crate) mod fatal;
pub(crate) mod follow;
pub(crate) mod health;
pub(crate) mod log_check;
pub(crate) mod loss_checks;
pub(crate) mod lost_offsets;
pub(crate) mod membership;
pub(crate) mod metadata;
pub(crate) mod monitor;
pub(crate) mod offset_checks;
pub(crate) mod poll;
pub(crate) mod probe;
pub(crate) mod producer;
pub(crate) mod progress;
pub(crate) mod resets;
pub(crate) mod rotation;
pub(crate) mod scan;
pub(crate) mod session;
mod single_partitions;
pub(crate) mod stalls;
pub(crate) mod start_offset;
pub(crate) mod state;
pub(crate) mod store_position;
pub(crate) mod subscription;
pub(crate) mod survey;
pub(crate) mod threads;
pub(crate) mod throttles;
pub(crate) mod topic_checks;
pub(crate) mod topic_ids;
pub(crate) mod topics;
