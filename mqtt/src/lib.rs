//! Einmal for MQTT 5: a message is stored before it is acknowledged, and handled once.
//!
//! [`MqttWorker`] subscribes in a persistent session, and runs a handler for each message ID, in order within a topic:
//!
//! ```no_run
//! use einmal::{Context, Failure, IdSource, Identify, SledConfig, SledStore};
//! use einmal_mqtt::{MqttConfig, MqttWorker};
//!
//! async fn handle(context: Context) -> Result<(), Failure> {
//!     println!("{} bytes on {:?}", context.payload().len(), context.delivery().key());
//!     Ok(())
//! }
//!
//! async fn consume(shutdown: tokio_util::sync::CancellationToken) -> anyhow::Result<()> {
//!     let store = SledStore::open(SledConfig::new("gateway-store")?).await?;
//!     let config = MqttConfig::builder("mqtt://localhost", "sensors/#", "gateway").build()?;
//!     let identify = Identify::new([IdSource::json_pointer("/id")]);
//!     MqttWorker::builder(config).identify(identify).build(store, handle)?.run(shutdown).await?;
//!     Ok(())
//! }
//! ```
//!
//! [`MqttConnection`] has the settings for logins and TLS, which needs the feature `tls`. [`MqttDestination`] publishes
//! the messages of a [relay](einmal::relay).

mod backlog;
mod check;
mod config;
mod connection;
mod decoder;
mod destination;
mod link;
mod message;
mod publisher;
mod subscriber;
mod subscriptions;
mod topic;
mod worker;

pub use check::check;
pub use config::{MqttConfig, MqttConfigBuilder};
pub use connection::MqttConnection;
pub use destination::{MqttDestination, MqttDestinationBuilder};
pub use einmal::{Password, Tls};
pub use message::TOPIC_HEADER;
pub use worker::{MqttWorker, MqttWorkerBuilder};
