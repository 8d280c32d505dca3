//! The system that a delivery comes from.

use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The system that a [delivery](crate::Delivery::with_origin) comes from, such as a Kafka cluster. It tells apart topics or
/// queues that have the same name.
///
/// It is never part of a key. Einmal uses it only to warn when one scope is fed from two origins. The adapters set it, and
/// a consumer loop of your own can. It is logged and stored, so keep secrets out of it. Cloning is cheap.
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
    pub(crate) separated_by: Option<&'static str>,
    /// Of kind and locations, so that no message has to compare them.
    pub(crate) hash: u64,
}

impl Origin {
    /// `kind` says what the source in a delivery's [position](crate::Position) is, such as "Kafka topic". `locations` are the
    /// names by which its system is known, of which the first is shown.
    ///
    /// Two origins of one kind are the same system if they have a location in common, or if one of them has none.
    #[must_use]
    pub fn new(kind: impl Into<String>, locations: impl IntoIterator<Item = impl Into<String>>) -> Self {
        let (kind, locations) = (kind.into(), locations.into_iter().map(Into::into).collect::<Vec<String>>());
        let hash =
            locations.iter().chain([&kind]).fold(0, |seed, text| xxh3_64_with_seed(text.as_bytes(), seed));
        Self(Arc::new(Parts { kind, locations, separated_by: None, hash }))
    }

    /// For an adapter without a `scope` setting: what the warning tells the user to do instead.
    #[doc(hidden)]
    #[must_use]
    pub fn separated_by(mut self, advice: &'static str) -> Self {
        Arc::make_mut(&mut self.0).separated_by = Some(advice);
        self
    }
}
