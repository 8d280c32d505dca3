//! The preset for SendGrid's Event Webhook, which is signed with ECDSA.

use einmal::InvalidSetting;
use ring::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};
use x509_cert::der::Decode;
use x509_cert::spki::{ObjectIdentifier, SubjectPublicKeyInfoRef};

use super::{DAY, Provider, decode_all};
use crate::webhook::Refused;
use crate::webhook::verify::decode_base64;

const TIMESTAMP_HEADER: &str = "x-twilio-email-event-webhook-timestamp";
const P256: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.10045.3.1.7");

impl Provider {
    /// Creates a provider for SendGrid's signed Event Webhook. `public_keys` are its verification keys, in base64 as
    /// SendGrid shows them, or in PEM.
    ///
    /// The handler gets one event at a time, and the event ID is `sg_event_id`. A signature may be 2 days old,
    /// because a redelivery reuses the original signature.
    ///
    /// # Errors
    /// Fails if there is no key, or a key is not a P-256 public key.
    pub fn sendgrid<T: AsRef<str>>(public_keys: impl IntoIterator<Item = T>) -> Result<Self, InvalidSetting> {
        let problem = "must be SendGrid's verification keys, as `MFkw…` or PEM; check that none is truncated or is an API key";
        let keys = decode_all("public_keys", public_keys, problem, read)?;
        let sendgrid = Self::with_check("sendgrid", move |provider, webhook| {
            let time = webhook.header(TIMESTAMP_HEADER)?;
            webhook.signed_at(time, TIMESTAMP_HEADER, provider.tolerance)?;
            let signature = decode_base64(webhook.header("x-twilio-email-event-webhook-signature")?);
            let signed = [time.as_bytes(), webhook.body].concat();
            let signature = signature.unwrap_or_default();
            if !keys.iter().any(|key| key.verify(&signed, &signature).is_ok()) {
                return Err(Refused::Signature);
            }
            webhook.events("", |event| event.id_at("/sg_event_id"))
        });
        Ok(sendgrid.repeats_for(DAY).tolerance(2 * DAY))
    }
}

fn read(text: &str) -> Option<UnparsedPublicKey<Vec<u8>>> {
    // In an env file, the line breaks of a PEM key are written as `\n`.
    let pem_wrapping = ["-----BEGINPUBLICKEY-----", "-----ENDPUBLICKEY-----", "\\r", "\\n"];
    let der = decode_base64(&pem_wrapping.iter().fold(text.to_owned(), |text, it| text.replace(it, "")))?;
    let key = SubjectPublicKeyInfoRef::from_der(&der).ok()?;
    let point = key.subject_public_key.as_bytes().filter(|_| key.algorithm.parameters_oid() == Ok(P256))?;
    Some(UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, point.to_vec()))
}
