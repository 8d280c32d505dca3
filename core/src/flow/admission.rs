//! Before step 1: decodes a message, and holds it back for a pause, an open circuit breaker or a rate limit.

pub(crate) mod control;
pub(crate) mod decode;
