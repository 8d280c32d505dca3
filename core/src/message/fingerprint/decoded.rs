//! The fingerprint of an event that a [format](crate::format) has decoded.
//!
//! It has a version of its own, so outcomes that were stored without the format still match their duplicates.

use bytes::Bytes;
use serde_json::Value;
use sha2::{Digest, Sha256};

use super::{Canonicalizer, Fingerprint, FingerprintPolicy, HALF_DIGEST_LEN, hash_optional_bytes, remove};
use crate::message::delivery::Delivery;
use crate::message::payload;

/// The members in which Kafka Connect and CloudEvents wrap the data.
const ENVELOPE_MEMBERS: [&str; 2] = ["/payload", "/data"];

impl FingerprintPolicy {
    /// Returns `None` if `delivery` is no decoded event, or if formats make no difference to this policy. `payload_id`
    /// is the ID, if it was read from the payload.
    pub(crate) fn for_event(&self, delivery: &Delivery, payload_id: Option<&str>) -> Option<Fingerprint> {
        let event = delivery.event()?;
        let plain = self.for_content(delivery, payload_id, event.compared())?;
        let Some(with_branches) = event.compared_with_branches() else { return Some(plain) };
        Some(plain.refined_by(self.for_content(delivery, payload_id, Some(with_branches))?))
    }

    /// Returns the older stored fingerprint of an event with union branches and wide numbers. Stores compare that with
    /// `current` only as far as the rounded numbers.
    pub(crate) fn older_for_event(
        &self,
        delivery: &Delivery,
        payload_id: Option<&str>,
        current: Fingerprint,
    ) -> Option<Fingerprint> {
        let event = delivery.event()?;
        let has_both = event.compared_with_branches().is_some() && current.version == Fingerprint::DECODED;
        has_both.then(|| self.for_content(delivery, payload_id, event.compared())).flatten()
    }

    fn for_content(
        &self,
        delivery: &Delivery,
        payload_id: Option<&str>,
        content: Option<&Bytes>,
    ) -> Option<Fingerprint> {
        let event = delivery.event()?;
        let leave_out = match self {
            Self::Unchecked | Self::Custom(_) => return None,
            Self::ByHeader { .. } => {
                return self.selected_by(delivery)?.for_content(delivery, payload_id, content);
            }
            Self::CanonicalJson { leave_out } => leave_out.as_slice(),
            Self::RawPayload | Self::CloudEvent | Self::Message => &[],
        };
        let [namespace, name] = match event.type_without_branch() {
            Some(name) => [b"".as_slice(), name.as_bytes()],
            None => self
                .stated_type(delivery)
                .or_else(|| self.implied_type(delivery, payload_id?))
                .unwrap_or_default(),
        };
        let attributes = [namespace, name].into_iter().fold(Sha256::new(), |hash, part| {
            hash.chain_update((part.len() as u64).to_be_bytes()).chain_update(part)
        });
        let content: Option<&[u8]> = content.map(AsRef::as_ref);
        Some(Fingerprint::from_json(|canonicalizer| {
            let canonical = content.and_then(|json| canonicalize(json, leave_out, canonicalizer));
            let hash = attributes.clone().chain_update(hash_optional_bytes(canonical.as_deref().or(content)));
            Fingerprint { version: Fingerprint::DECODED, digest: hash.finalize().into() }
        }))
    }
}

impl Fingerprint {
    /// Takes the second half of the digest from `finer`. The flag `EXACT` is inverted, so that every store
    /// compares the result with `self`, which existing records can have, by the first half alone.
    fn refined_by(mut self, finer: Self) -> Self {
        self.digest
            .iter_mut()
            .zip(finer.digest)
            .skip(HALF_DIGEST_LEN)
            .for_each(|(byte, finer)| *byte = finer);
        Self { version: self.version ^ Self::EXACT, ..self }
    }
}

fn canonicalize(json: &[u8], leave_out: &[String], canonicalizer: &Canonicalizer) -> Option<Vec<u8>> {
    let mut value: Value = canonicalizer.read(payload::without_mark(json))?;
    remove_nulls(&mut value);
    for pointer in leave_out {
        // A pointer that was written before the format was added still starts at the envelope.
        let inner = ENVELOPE_MEMBERS.into_iter().find_map(|member| {
            pointer
                .strip_prefix(member)
                .filter(|inner| inner.starts_with('/') && value.pointer(member).is_none())
        });
        remove(&mut value, inner.unwrap_or(pointer));
    }
    serde_json_canonicalizer::to_vec(&value).ok()
}

/// A new optional field in the producer's schema must not turn a duplicate into a conflict. The parser limits the
/// depth.
fn remove_nulls(value: &mut Value) {
    match value {
        Value::Object(members) => {
            members.retain(|_, member| !member.is_null());
            members.values_mut().for_each(remove_nulls);
        }
        Value::Array(elements) => elements.iter_mut().for_each(remove_nulls),
        _ => {}
    }
}
