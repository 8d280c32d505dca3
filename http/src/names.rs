//! The names of this crate's metrics. The metrics of the core crate are in `einmal::names`.

/// Counter: requests that need or use a key, and those that the scope function refuses, by label `answer`. Its values
/// are:
///
/// - `ran`: the handler ran, and its response was stored.
/// - `not_kept`: the handler ran, and its response was not stored.
/// - `replayed`: a duplicate got the stored response.
/// - `accepted`: the request was stored for a worker.
/// - `running`: a duplicate of an accepted request that has not ended.
/// - `passed`: the request ran without a claim, because it had no key or the mode is not `Enforce`.
/// - `store_ignored`: the store failed, and the handler ran without a claim.
/// - The code of the layer's problem response, in all other cases.
pub const REQUESTS: &str = "einmal_http_requests_total";

/// Counter: correctly signed webhooks that a receiver in `accept` mode had to refuse, and that the sender does not
/// redeliver automatically, by label `answer`. The value `not-checked` counts requests that could not be verified, for
/// example because the lookup of their tenant failed. Those may not be genuine.
pub const WEBHOOKS_LOST: &str = "einmal_http_webhooks_lost_total";

/// Counter: webhooks that passed verification, except handshakes.
pub const WEBHOOKS_VERIFIED: &str = "einmal_http_webhooks_verified_total";

/// Counter: requests that a webhook receiver could not verify or read, by label `reason`: `signature`, `unexpected`,
/// `timestamp`, `certificate`, `unavailable`, `header`, `handshake`, `too_large`, `stalled` or `events`.
pub const WEBHOOKS_REFUSED: &str = "einmal_http_webhooks_refused_total";
