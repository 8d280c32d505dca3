//! [`Origin`] identifies the system that a delivery comes from, so that Einmal can warn when two systems feed one
//! scope.

use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The system that a [delivery](crate::Delivery::with_origin) comes from, such as a Kafka cluster. It distinguishes
/// topics or queues that have the same name.
///
/// The origin is never part of a key. Einmal uses it only to warn when one scope is fed from two origins, or
/// when a new scope starts on an origin that another has consumed. The adapters set it, and your own consumer loop
/// can too. It is logged and stored, so keep secrets out of it. Cloning is cheap.
///
/// Kafka origins are distinguished by topic and cluster ID, jobs by their queue, and webhooks by the request's path.
/// RabbitMQ origins are distinguished by queue, vhost and cluster name. The nodes of a cluster without a
/// `cluster_name` report different names, and count as one cluster if the workers have an address in common.
/// Redrives, delayed requeues and dead letters consumed from their queue are not new origins. `Idempotent::run` and
/// the HTTP layer have no origin.
///
/// Origins are recorded in the store's queue `einmal:origins` about every ten minutes while messages arrive, so they
/// are compared across processes and restarts. If the store has no queue, they are compared only within the process.
/// An origin is forgotten, and the health issue clears, when the retention of its last message ends.
///
/// ```
/// let origin = einmal::Origin::new("SQS queue", ["account 123456789012 in eu-west-1"]);
/// # drop(origin);
/// ```
#[derive(Clone, Debug)]
pub struct Origin(pub(crate) Arc<Parts>);

#[derive(Clone, Debug)]
pub(crate) struct Parts {
    pub(crate) kind: String,
    pub(crate) locations: Vec<String>,
    /// Advice on how to separate two origins, which replaces the default advice in the warning.
    pub(crate) separated_by: Option<&'static str>,
    /// See [`Origin::with_source_prefix`].
    pub(crate) source_prefix: Option<String>,
    pub(crate) topic_filters: Vec<String>,
    pub(crate) path_prefix: Option<String>,
    /// A hash of `kind`, `locations` and `path_prefix`, which avoids comparing them for every message.
    pub(crate) hash: u64,
}

/// Names the subscriptions of a consumer whose source is named after its scope, so that a rename can be detected.
#[must_use]
pub fn with_topic_filters(mut origin: Origin, filters: &[String]) -> Origin {
    Arc::make_mut(&mut origin.0).topic_filters = filters.to_vec();
    origin
}

/// Names the prefix that a router has stripped from a webhook's path. It is not part of the location, because stored
/// origins have the location without it, and the same endpoint would be taken for a second origin.
#[must_use]
pub fn with_path_prefix(mut origin: Origin, prefix: String) -> Origin {
    let parts = Arc::make_mut(&mut origin.0);
    parts.hash = xxh3_64_with_seed(prefix.as_bytes(), parts.hash);
    parts.path_prefix = Some(prefix);
    origin
}

impl Origin {
    /// Creates an origin. `kind` describes the source in a delivery's [position](crate::Position), such as "Kafka
    /// topic". `locations` are the names or addresses of the system. The first location is the one that is displayed.
    ///
    /// Two origins of one kind are the same system if they have a location in common, or if one of them has none.
    #[must_use]
    pub fn new(kind: impl Into<String>, locations: impl IntoIterator<Item = impl Into<String>>) -> Self {
        let kind = kind.into();
        let locations = locations.into_iter().map(Into::into).collect::<Vec<String>>();
        let hash =
            locations.iter().chain([&kind]).fold(0, |seed, text| xxh3_64_with_seed(text.as_bytes(), seed));
        Self(Arc::new(Parts {
            kind,
            locations,
            separated_by: None,
            source_prefix: None,
            topic_filters: Vec::new(),
            path_prefix: None,
            hash,
        }))
    }

    /// Declares that all sources whose names start with `prefix` deliver the same messages, as the consumers of one
    /// NATS stream do.
    #[must_use]
    pub fn with_source_prefix(mut self, prefix: impl Into<String>) -> Self {
        Arc::make_mut(&mut self.0).source_prefix = Some(prefix.into());
        self
    }

    /// Sets the warning's advice on how to separate two origins. This is for an adapter that has no `scope` setting.
    #[doc(hidden)]
    #[must_use]
    pub fn separated_by(mut self, advice: &'static str) -> Self {
        Arc::make_mut(&mut self.0).separated_by = Some(advice);
        self
    }
}
