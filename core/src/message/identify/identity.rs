//! Resolves the identity of a delivery, which is its dedup key and fingerprint. This happens once, before the claim.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::envelope;
use super::search::FoundId;
use crate::clock::Clock;
use crate::message::delivery::Delivery;
use crate::message::fingerprint::context::{Address, Context};
use crate::message::fingerprint::{Fingerprint, FingerprintPolicy};
use crate::message::format::Decoder;
use crate::message::format::hint::hint;
use crate::message::id::{DedupKey, Scope};
use crate::message::identify::{IdSource, Identify, MissingIdPolicy, NoId, NotNow, Tombstones};
use crate::message::order_field::OrderField;
use crate::message::payload;

const CHOICES: &str = "if these messages have no ID, add `.id_from_content()` to the consumer, which drops equal \
    messages, or `.at_least_once()`, which runs every delivery (see `MissingIdPolicy`)";

/// The operation that a delivery belongs to, and the fingerprint of its content.
///
/// Later steps use this value and never identify the message again. An ID function that returned something else the
/// second time would settle one message with the outcome of another.
#[derive(Clone, Debug)]
pub(crate) struct Identity {
    pub(crate) key: DedupKey,
    pub(crate) fingerprint: Option<Fingerprint>,
    /// The fingerprint that an existing record can have for this content, if `fingerprint` uses a newer rule.
    /// It detects conflicts with records that those versions wrote.
    pub(crate) content: Option<Fingerprint>,
}

impl Identity {
    /// Returns both fingerprints, starting with the one for a new record.
    pub(crate) fn fingerprints(&self) -> impl Iterator<Item = Fingerprint> + use<> {
        self.fingerprint.into_iter().chain(self.content)
    }

    /// An identity with two fingerprints stays as it is. That of a MassTransit envelope has its type already, and that of
    /// an event with union branches and wide numbers has used both forms of its version.
    fn with_context(self, context: &Context<'_>) -> Self {
        let (Some(plain), None, false) = (self.fingerprint, self.content, context.is_empty()) else {
            return self;
        };
        // A store compares the two only as far as the rounded numbers.
        let content = plain.is_exact().then_some(plain);
        Self { fingerprint: Some(plain.with_context(context)), content, ..self }
    }
}

/// The identity of a delivery, or the reason why it has none. Neither result is computed again.
pub(crate) type Identified = Result<Identity, NoId>;

/// Determines the identity of deliveries, using the scope, ID sources and policies from the user's settings.
#[derive(Debug)]
pub(crate) struct Identifier {
    pub(crate) scope: Scope,
    /// The consumer's format. Callers apply it before [`resolve`](Self::resolve).
    pub(crate) decoder: Option<Decoder>,
    /// Callers apply it after the format.
    pub(crate) order_field: Option<OrderField>,
    pub(crate) identify: Identify,
    pub(crate) fingerprint: FingerprintPolicy,
    pub(crate) tombstones: Tombstones,
    pub(crate) clock: Arc<dyn Clock>,
    /// The earliest time for the next warning about a message, in seconds of the monotonic clock.
    pub(crate) next_warning_at: AtomicU64,
    pub(crate) has_warned_of_envelope: AtomicBool,
}

impl Identifier {
    /// Returns whether a delivery must be decoded before its ordering key is known.
    pub(crate) const fn decodes(&self) -> bool {
        self.decoder.is_some() || self.order_field.is_some()
    }

    /// Returns whether the format or the order's field has yet to be applied to `delivery`.
    pub(crate) fn must_decode(&self, delivery: &Delivery) -> bool {
        self.decoder.is_some() && !delivery.is_decoded()
            || self.order_field.is_some() && !delivery.is_ordered_by_field()
    }

    /// Determines the key and fingerprint of `delivery`. If an ID is found, this calls `on_found` with a flag that
    /// says whether the ID includes the name of the topic or queue.
    pub(crate) async fn resolve(
        &self,
        delivery: &Delivery,
        on_found: impl FnOnce(bool),
    ) -> Result<Identified, NotNow> {
        if delivery.is_skipped() {
            return Ok(Err(NoId::Skipped));
        }
        if let Some(problem) = delivery.decode_error() {
            if delivery.marks().is_tombstone_after_gap {
                return Ok(Err(NoId::Tombstone));
            }
            return Ok(Err(NoId::Unreadable {
                looked_in: self.identify.format_sources(),
                problem: problem.to_owned(),
            }));
        }
        let missing = match self.tombstones {
            _ if delivery.data().is_some() => self.identify.missing(),
            Tombstones::Run if delivery.position().offset().is_some() => MissingIdPolicy::Position,
            Tombstones::Run | Tombstones::RunWithId => self.identify.missing(),
            Tombstones::PassOver | Tombstones::DeadLetter => return Ok(Err(NoId::Tombstone)),
        };
        let found = self.identify.find(delivery, missing).await?;
        let with_advice = |no_id: NoId| {
            let choices = self.identify.id_choices.unwrap_or(CHOICES);
            let advice = self.advice(delivery).or_else(|| never_had_id(&no_id, delivery).then_some(choices));
            no_id.with_hint(
                advice.filter(|_| !delivery.data().is_some_and(|data| payload::is_truncated(data))),
            )
        };
        Ok(found.map_err(with_advice).map(|found| {
            on_found(found.is_position || found.is_derived || self.identify.per_topic);
            let key = DedupKey::new(self.scope.clone(), found.id.clone());
            if let Some(problem) = &found.skipped_payload {
                self.warn_of_skipped_payload(&key, delivery, problem);
            }
            let context = self.context(&found, delivery, missing);
            if found.is_derived && missing == MissingIdPolicy::Content && context.is_empty() {
                self.warn_of_envelope(delivery);
            }
            self.by_payload(key, &found, delivery).with_context(&context)
        }))
    }

    /// Returns the identity of `delivery` without its [`Context`].
    fn by_payload(&self, key: DedupKey, found: &FoundId, delivery: &Delivery) -> Identity {
        let payload_id = found.is_from_payload.then(|| key.id().as_str());
        if !found.is_position
            && let Some(fingerprint) = self.fingerprint.for_event(delivery, payload_id)
        {
            let content = self.fingerprint.older_for_event(delivery, payload_id, fingerprint);
            return Identity { key, fingerprint: Some(fingerprint), content };
        }
        let is_custom_rule = matches!(self.fingerprint, FingerprintPolicy::Custom(_));
        let unwrapped = found.unwrapped.clone().or_else(|| self.strip_bom_if_strict(delivery));
        let hashed_delivery = unwrapped.as_ref().filter(|_| !is_custom_rule).unwrap_or(delivery);
        let content = match payload_id {
            Some(id) => self.fingerprint.for_payload_id(hashed_delivery, id),
            None => self.fingerprint.of(hashed_delivery),
        };
        let is_envelope = content.is_some_and(Fingerprint::is_envelope_version);
        let older = is_envelope.then(|| FingerprintPolicy::RawPayload.of(hashed_delivery)).flatten();
        match found.is_position.then(|| self.fingerprint.for_record(content, hashed_delivery)).flatten() {
            None => Identity { key, fingerprint: content, content: older },
            fingerprint => Identity { key, fingerprint, content: older.or(content) },
        }
    }

    /// Returns what counts besides the payload, unless the ID covers it.
    fn context<'a>(
        &self,
        found: &'a FoundId,
        delivery: &'a Delivery,
        missing: MissingIdPolicy,
    ) -> Context<'a> {
        if !self.fingerprint.compares_context() || found.is_position {
            return Context::default();
        }
        if found.is_derived {
            return match missing {
                MissingIdPolicy::Content => Context::from_envelope(delivery, &self.fingerprint),
                _ => Context::default(),
            };
        }
        let address = if self.identify.shared_across_origins {
            Address::None
        } else if found.is_only_in_payload {
            Address::Whole
        } else {
            Address::Topic
        };
        Context::from_broker(found.unwrapped.as_ref().unwrap_or(delivery), address)
    }

    /// Returns the line that would give `delivery` an ID, if one is known.
    fn advice(&self, delivery: &Delivery) -> Option<&'static str> {
        let Identify { sources, uses_format_id, .. } = &self.identify;
        let has_decoding_source = sources.iter().any(|source| matches!(source, IdSource::Decoded(..)));
        match hint(delivery).filter(|_| !has_decoding_source) {
            None if *uses_format_id && delivery.header("sqs-deduplication-id").next().is_some() => Some(
                "add `.id_from_deduplication_id()` to the consumer, or use the ID source `sqs_deduplication_id()`",
            ),
            None if *uses_format_id && delivery.is_decoded() => Some(
                "the format found no ID: check that the message is in that format, or name its field, as in `.id_at(\"/id\")`",
            ),
            hint => hint,
        }
    }

    /// Strips the byte order mark for fingerprints that parse JSON. Fingerprints of raw bytes include the mark.
    fn strip_bom_if_strict(&self, delivery: &Delivery) -> Option<Delivery> {
        let reads_json = matches!(
            self.fingerprint,
            FingerprintPolicy::CanonicalJson { .. } | FingerprintPolicy::CloudEvent
        );
        let bytes = delivery
            .payload()
            .filter(|bytes| self.identify.strict_json && reads_json && payload::has_mark(bytes))?;
        Some(delivery.clone().with_payload(Some(bytes.slice_ref(payload::without_mark(bytes)))))
    }

    /// Allows one warning a minute.
    fn may_warn(&self) -> bool {
        let now = self.clock.monotonic().as_secs();
        let next = |from| (now >= from).then_some(now + 60);
        self.next_warning_at.try_update(Ordering::Relaxed, Ordering::Relaxed, next).is_ok()
    }

    /// Warns only once, because the setting is right if each event has something unique.
    fn warn_of_envelope(&self, delivery: &Delivery) {
        if !self.has_warned_of_envelope.load(Ordering::Relaxed)
            && let Some(advice) = envelope::advice(delivery)
            && !self.has_warned_of_envelope.swap(true, Ordering::Relaxed)
        {
            tracing::warn!(
                scope = %self.scope,
                position = %delivery.position(),
                "identifying events by their content leaves out their envelope, so an event that differs from an \
                 earlier one only in its envelope, such as in a time, is dropped as a duplicate. {advice}"
            );
        }
    }

    /// Warns that an ID was determined without reading the payload.
    fn warn_of_skipped_payload(&self, key: &DedupKey, delivery: &Delivery, problem: &str) {
        if self.may_warn() {
            tracing::warn!(
                %key,
                position = %delivery.position(),
                "a message's ID was determined without its payload, because {problem}. The same message in plain UTF-8 JSON \
                 can have another ID, so a duplicate can run or a retry can be dropped. Fix the producer, or set \
                 `Identify::strict_json`"
            );
        }
    }

    /// Returns whether finding an ID may have to wait for an asynchronous lookup.
    pub(crate) fn has_async_lookup(&self) -> bool {
        self.identify
            .sources
            .iter()
            .any(|source| matches!(source, IdSource::Lookup(_) | IdSource::Decoded(..)))
    }

    /// Returns whether identifying `delivery` is too cheap to be worth a separate task: it is small, and no user code
    /// is called.
    pub(crate) fn is_cheap(&self, delivery: &Delivery) -> bool {
        delivery.size().max(delivery.footprint()) <= 2048
            && !matches!(self.fingerprint, FingerprintPolicy::Custom(_))
            && !self.identify.sources.iter().any(IdSource::is_function)
    }

    /// Returns whether a message with this problem is settled without further processing, because the tombstone
    /// policy or the format skips it.
    pub(crate) fn is_skipped_tombstone(&self, no_id: &NoId) -> bool {
        *no_id == NoId::Skipped || *no_id == NoId::Tombstone && self.tombstones == Tombstones::PassOver
    }
}

/// Returns whether the message is intact but has no ID, as is the case for plain text such as `online`.
pub(super) fn never_had_id(no_id: &NoId, delivery: &Delivery) -> bool {
    let text = || str::from_utf8(delivery.data()?).ok();
    match no_id {
        NoId::Missing { .. } => true,
        NoId::Unreadable { .. } => text().is_some_and(|text| text.starts_with(char::is_alphanumeric)),
        _ => false,
    }
}
