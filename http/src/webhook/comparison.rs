//! What must be equal in two deliveries of one event ID, unless the receiver's builder chooses that.
//!
//! Most presets compare nothing, because their sender assigns unique IDs and may render an event again for each delivery.
//! Where the sending application chooses the IDs, it can give two events the same one.

use bytes::Bytes;
use einmal::{FingerprintPolicy, Header};

/// Names the comparison of a tenant's event. It is stored with the event, so the name and the values must not change.
pub(super) const HEADER: &str = "webhook-compared-as";

#[derive(Clone, Copy)]
pub(super) enum Comparison {
    Json,
    CloudEvent,
}

impl Comparison {
    pub(super) const fn policy(self) -> FingerprintPolicy {
        match self {
            Self::Json => FingerprintPolicy::CanonicalJson { leave_out: Vec::new() },
            Self::CloudEvent => FingerprintPolicy::CloudEvent,
        }
    }

    const fn name(self) -> &'static str {
        match self {
            Self::Json => "json",
            Self::CloudEvent => "cloud-event",
        }
    }

    /// Returns the header that selects this comparison under [`policy_of_tenants`].
    pub(super) fn header(self) -> Header {
        (HEADER.into(), Some(Bytes::from_static(self.name().as_bytes())))
    }
}

/// Returns the policy of a receiver whose events each follow the provider of their tenant.
pub(super) fn policy_of_tenants() -> FingerprintPolicy {
    let policies = [Comparison::Json, Comparison::CloudEvent].map(|each| (each.name(), each.policy()));
    FingerprintPolicy::ByHeader { name: HEADER, policies: policies.into() }
}
