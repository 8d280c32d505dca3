//! Deliveries, and how each one gets its dedup key and fingerprint before it is claimed.

pub(crate) mod cloud_event;
pub(crate) mod delivery;
pub(crate) mod delivery_id;
pub(crate) mod expiry;
pub(crate) mod fingerprint;
pub mod format;
pub(crate) mod id;
pub(crate) mod identify;
pub(crate) mod marks;
pub(crate) mod order_field;
pub(crate) mod origin;
pub(crate) mod payload;
pub(crate) mod route;
pub(crate) mod stand_in;
mod trace_context;
