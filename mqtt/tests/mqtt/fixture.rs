//! A broker whose topics `sensors/#` the client `gateway` reads. The broker's log shows which packets it has received.

use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal::{Context, DedupStore, Failure, Handler, IdSource, Identify};
use einmal_mqtt::{MqttConfig, MqttConfigBuilder, MqttConnection, MqttWorker, MqttWorkerBuilder};
use einmal_services::mosquitto::{Server, program_or_skip};
use einmal_tests::running::Running;
use tokio_util::sync::CancellationToken;

pub(crate) type Gateway = Running<MqttWorker>;

pub(crate) const SECOND: Duration = Duration::from_secs(1);

pub(crate) fn server(settings: &str) -> Option<Server> {
    Some(Server::start(&program_or_skip()?, &format!("log_type all\n{settings}")).unwrap())
}

pub(crate) fn config(broker: impl Into<MqttConnection>) -> MqttConfigBuilder {
    MqttConfig::builder(broker, "sensors/#", "gateway")
}

pub(crate) fn builder(config: MqttConfigBuilder) -> MqttWorkerBuilder {
    MqttWorker::builder(config.build().unwrap()).identify(Identify::new([IdSource::json_pointer("/id")]))
}

pub(crate) async fn start(
    config: MqttConfigBuilder,
    store: impl DedupStore,
    handler: impl Handler,
) -> Gateway {
    subscribed(builder(config).build(store, handler).unwrap()).await
}

pub(crate) async fn subscribed(worker: MqttWorker) -> Gateway {
    let gateway = Running::start(worker);
    until_cleared(&gateway, "mqtt broker").await;
    gateway
}

pub(crate) async fn until_cleared(gateway: &Gateway, issue: &str) {
    gateway.until(issue, || Ok(!gateway.worker().health().has_issue(issue))).await.unwrap();
}

pub(crate) async fn until_reported(gateway: &Gateway, text: &str) {
    let reasons = || gateway.worker().health().read().reasons.concat();
    gateway.until(text, || Ok(reasons().contains(text))).await.unwrap();
}

pub(crate) fn reading(id: usize) -> String {
    format!(r#"{{"id":"{id}"}}"#)
}

pub(crate) fn send(server: &Server, ids: Range<usize>) {
    server.publish("sensors/a", ids.map(reading), &[]).unwrap();
}

/// Returns the packet IDs that the gateway has acknowledged, in order.
pub(crate) fn acks(server: &Server) -> Vec<usize> {
    let log = server.log();
    let rests = log.split("Received PUBACK from gateway (Mid: ").skip(1);
    rests.filter_map(|rest| rest.split_once(',')?.0.parse().ok()).collect()
}

pub(crate) async fn until_acked(gateway: &Gateway, server: &Server, count: usize) {
    let waited = gateway.until("acknowledgements", || Ok(acks(server).len() >= count)).await;
    waited.unwrap_or_else(|error| panic!("{} of {count}: {error:#}", acks(server).len()));
}

/// Waits for the next ping. The broker has then received everything that the gateway sent earlier.
pub(crate) async fn until_ping(gateway: &Gateway, server: &Server) {
    let pings = || server.log().matches("Received PINGREQ from gateway").count();
    let before = pings();
    gateway.until("a ping", || Ok(pings() > before)).await.unwrap();
}

pub(crate) fn connections(server: &Server) -> usize {
    server.log().matches("Sending CONNACK to gateway").count()
}

/// The IDs of the handled messages, in order.
#[derive(Clone, Default)]
pub(crate) struct Handled(Arc<Mutex<Vec<usize>>>);

impl Handled {
    pub(crate) fn note(&self, context: &Context) {
        self.0.lock().unwrap().push(context.key().id().as_str().parse().unwrap());
    }

    pub(crate) fn handler(&self) -> impl Handler + use<> {
        let gate = CancellationToken::new();
        gate.cancel();
        self.gated(&gate)
    }

    /// Returns a handler that waits until `gate` is cancelled.
    pub(crate) fn gated(&self, gate: &CancellationToken) -> impl Handler + use<> {
        let shared = (self.clone(), gate.clone());
        move |context: Context| {
            let (handled, gate) = shared.clone();
            async move {
                gate.cancelled().await;
                handled.note(&context);
                Ok::<(), Failure>(())
            }
        }
    }

    /// Waits for as many messages as there are `ids`, and asserts that they are exactly these.
    pub(crate) async fn assert_becomes(&self, gateway: &Gateway, ids: impl IntoIterator<Item = usize>) {
        let ids = Vec::from_iter(ids);
        let waited = gateway.until("the handler", || Ok(self.0.lock().unwrap().len() >= ids.len())).await;
        assert_eq!(*self.0.lock().unwrap(), ids, "{waited:?}");
    }
}
