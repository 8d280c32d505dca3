//! The metrics that are this crate's own. The others are core's, `einmal::names`.

/// Counter: requests that came with a method that the layer covers, by label `answer`: `ran` (its response is kept),
/// `not_kept`, `replayed`, `accepted` (stored for a worker), `running` (a repeat of that),
/// `passed` (without a key, or in a mode that obeys no answer), `store_ignored` (the store
/// failed, and the handler ran all the same), or the code of the layer's own answer.
pub const REQUESTS: &str = "einmal_http_requests_total";

/// Counter: webhooks with a good signature that a receiver in the mode `accept` could not take, and whose sender does not come
/// again by itself; by label `answer`.
pub const WEBHOOKS_LOST: &str = "einmal_http_webhooks_lost_total";
