//! Consumers with durable retries, split events and steps. The release leaves their messages waiting in the store,
//! and the tests finish them.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use einmal::format::JsonArray;
use einmal::operator::Operator;
use einmal::worker::{Adapter, Chosen, DurableRetries, Worker, WorkerBuilder, WorkerConfig};
use einmal::{Context, DedupStore, Failure, IdSource, Identify, InvalidSetting, Settings};
use einmal_mqtt::{MqttConfig, MqttWorker};
use einmal_services::mosquitto::Server;

use crate::service::{Effects, TEN_YEARS, policy, until};

/// The key and payload of each message. In the release, `a2` fails after a step, and the dead letter of `b1` holds
/// its key.
pub const MESSAGES: [(&str, &str); 3] = [
    ("a", r#"[{"id": "a1"}, {"id": "a2"}, {"id": "a3"}]"#),
    ("a", r#"[{"id": "a4"}]"#),
    ("b", r#"[{"id": "b1"}, {"id": "b2"}]"#),
];

/// This many spaces after each payload make it large enough for its events to share it in the store.
pub const PADDING: usize = 2000;

/// The adapter of a broker with partitions, with its scope.
pub struct Partitioned(pub &'static str);

impl Adapter for Partitioned {
    type Letters = ();
    type Worker = Worker;
    type Error = InvalidSetting;

    fn scope(&self) -> &str {
        self.0
    }

    fn join(
        self,
        chosen: Chosen<()>,
        worker: impl FnOnce(Settings) -> Result<Worker, InvalidSetting>,
    ) -> Result<Worker, InvalidSetting> {
        worker(chosen.settings)
    }
}

/// Returns the worker of a broker with partitions. `version` is the result of each step that it runs.
pub fn partitioned(
    store: impl DedupStore,
    scope: &'static str,
    version: &'static str,
    effects: &Effects,
) -> Result<Worker> {
    let (builder, effects) =
        (WorkerBuilder::new(Partitioned(scope), WorkerConfig::default()), effects.clone());
    let handler = move |context| handle(context, version, effects.clone());
    Ok(configure(builder.store_dead_letters())?.build(store, handler)?)
}

/// Like [`partitioned`], for a new MQTT broker.
pub fn readings(
    store: impl DedupStore,
    version: &'static str,
    effects: &Effects,
    mosquitto: &Path,
) -> Result<(Server, MqttWorker)> {
    let (server, effects) = (Server::start(mosquitto, "log_type all")?, effects.clone());
    let builder = MqttWorker::builder(MqttConfig::builder(server.address(), "#", "readings").build()?);
    let handler = move |context| handle(context, version, effects.clone());
    Ok((server, configure(builder)?.build(store, handler)?))
}

fn configure<A: Adapter>(builder: WorkerBuilder<A>) -> Result<WorkerBuilder<A>> {
    Ok(builder
        .format(JsonArray)
        .identify(Identify::new([IdSource::json_pointer("/id")]))
        .policy(policy()?)
        .policy(einmal::Policy::builder().max_age(TEN_YEARS / 2).build()?)
        .durable_retries(DurableRetries::default().dead_letter_holds_key(true)))
}

async fn handle(context: Context, version: &'static str, effects: Effects) -> Result<(), Failure> {
    let label: String =
        context.steps().run("label", |_| async { Ok::<_, Failure>(version.to_owned()) }).await?;
    let (event, payload) = (context.json::<serde_json::Value>()?, String::from_utf8_lossy(context.payload()));
    effects.add(format!("{event} of {payload}, labelled by {label}"));
    match (version, context.key().id().as_str()) {
        ("the release", "a2") => Err(Failure::retry_after(Duration::from_secs(30)).because("no courier")),
        ("the release", "b1") => Err(Failure::reject("no address")),
        _ => Ok(()),
    }
}

/// Waits until `queue` has this number of entries.
pub async fn until_queue_length<S: DedupStore + Clone>(store: &S, queue: &str, count: u64) -> Result<()> {
    let operator = Operator::new(store.clone());
    until(&format!("{count} entries wait in {queue}"), async || {
        let queues = operator.overview().await?.queues;
        Ok(queues.iter().find(|entry| entry.name == queue).map_or(0, |entry| entry.waiting) == count)
    })
    .await
}
