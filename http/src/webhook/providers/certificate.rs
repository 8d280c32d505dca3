//! The signing certificates that PayPal and SNS webhooks refer to.
//!
//! A certificate is trusted because it was fetched over TLS from the provider's host. Its chain is not validated,
//! because SNS does not serve one.

use std::ops::RangeInclusive;
use std::time::{Duration, UNIX_EPOCH};

use ring::signature::{RsaParameters, UnparsedPublicKey};
use x509_cert::der::Decode;

use crate::webhook::verify::decode_base64;
use crate::webhook::{Refused, Webhook};

pub(super) struct Certificate {
    key: Vec<u8>,
    /// The validity period, in Unix seconds.
    valid: RangeInclusive<u64>,
}

impl Certificate {
    /// Parses the first certificate of a PEM chain. It must be at the very start, because an error page could echo a
    /// certificate supplied by an attacker.
    pub(super) fn read(pem: &[u8]) -> Option<Self> {
        let pem = str::from_utf8(pem).ok()?.trim_start().strip_prefix("-----BEGIN CERTIFICATE-----")?;
        let (first, _) = pem.split_once("-----END CERTIFICATE-----")?;
        let der = decode_base64(&first.split_whitespace().collect::<String>())?;
        let signed = x509_cert::Certificate::from_der(&der).ok()?.tbs_certificate;
        let [from, to] = [signed.validity.not_before, signed.validity.not_after];
        Some(Self {
            key: signed.subject_public_key_info.subject_public_key.as_bytes()?.to_vec(),
            valid: from.to_unix_duration().as_secs()..=to.to_unix_duration().as_secs(),
        })
    }

    /// Checks that the certificate is currently valid, and that its key made `signature`.
    pub(super) fn check_signature(
        &self,
        webhook: &Webhook<'_>,
        algorithm: &'static RsaParameters,
        signed: &str,
        signature: &[u8],
    ) -> Result<(), Refused> {
        if !self.valid.contains(&webhook.arrival_seconds()) {
            return Err(Refused::Certificate);
        }
        let verified = UnparsedPublicKey::new(algorithm, &self.key).verify(signed.as_bytes(), signature);
        verified.map_err(|_| Refused::Signature)
    }
}

/// Returns whether `name` is a plain name, without any character that has a special meaning in a URL.
pub(super) fn is_plain_name(name: &str) -> bool {
    (1..=128).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
}

/// Checks that an RFC 3339 timestamp in UTC is within `tolerance` of the webhook's arrival.
pub(super) fn check_timestamp(webhook: &Webhook<'_>, time: &str, tolerance: Duration) -> Result<(), Refused> {
    let since = humantime::parse_rfc3339(time).ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    webhook.check_signing_time(since.ok_or(Refused::Unexpected("time"))?.as_secs(), tolerance)
}
