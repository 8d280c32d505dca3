//! Identifies the cluster and vhost of a queue, to distinguish it from queues of the same name elsewhere.

use einmal::Origin;

use crate::client::connection::Broker;
use crate::client::wire::Wire;
use crate::config::AmqpConfig;

/// Returns the queue's origin. This opens a separate connection, because lapin does not expose the server's
/// properties.
pub(crate) async fn origin(broker: &Broker, config: &AmqpConfig) -> Origin {
    let address = &config.address;
    let name = Wire::server_property(broker, "cluster_name").await.ok().flatten();
    // Unless a cluster was given a name, each node reports its own name, such as `rabbit@host`. In that case the
    // origin includes the configured addresses, because a shared address shows that two nodes belong together.
    let may_be_node_name = name.as_ref().is_none_or(|name| name.contains('@'));
    let addresses = address.nodes().filter(|_| may_be_node_name).map(|node| address.shown([node]));
    let vhost = if address.is_ambiguous { "…" } else { &address.first.vhost };
    let cluster = name.map(|name| format!("vhost {vhost:?} of cluster {name}"));
    Origin::new("RabbitMQ queue", cluster.into_iter().chain(addresses))
}
