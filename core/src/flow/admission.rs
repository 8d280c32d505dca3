//! Before step 1: decodes a message, and holds it back for a pause, an open circuit breaker, a rate limit or a
//! full window.

pub(crate) mod control;
pub(crate) mod decode;
pub(crate) mod window;
