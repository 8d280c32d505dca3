use std::collections::HashMap;
use std::convert::Infallible;
use std::error::Error;
use std::fmt::{Debug, Display};
use std::future::Ready;
use std::hash::Hash;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use einmal::claim::{Claim, Fence, Refusal, Rules};
use einmal::{
    Answer, Backoff, Clock, Context, CustomId, DeadLetter, DeadLetterError, DeadLetterReason, DedupKey,
    Delivery, Disposition, Effect, FailReason, Failed, Failure, Fingerprint, FingerprintPolicy, Header,
    IdSource, Idempotent, Identify, InTx, InvalidId, InvalidSetting, Later, MessageId, MissingIdPolicy, Mode,
    ModeSwitch, NoId, Observed, Outcome, Policy, PolicyBuilder, Position, Reply, Run, RunError, Scope,
    Settings, Settled, SledStore, SledTx, StoreError, StoredResult, SystemClock, Timestamp, Unsettled, names,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::error::Category;
use tokio_util::sync::CancellationToken;
use tracing::Span;

use super::{InTree, Job, Letters, With, has};

pub fn core() {
    let _: fn((), Arc<SledStore>, SledTx) -> Effect = Effect::in_tx::<SledStore>;
    let _: fn(Reply) -> Effect = From::from;
    has!(Effect: Debug, Send, Unpin);

    has!(InTx<SledStore, InTree>: Debug, Send, Sync, Unpin, Run);

    let _ = SystemClock;
    has!(SystemClock: Copy, Clone, Debug, Default, Send, Sync, Unpin, Clock);

    let _: fn(u64) -> Timestamp = Timestamp::from_micros;
    let _: fn(Timestamp) -> u64 = Timestamp::as_micros;
    let _: With<Timestamp, Duration> = Timestamp::after;
    let _: fn(Timestamp, Timestamp) -> Duration = Timestamp::since;
    let _ = Timestamp::MIN;
    let _ = Timestamp::MAX;
    has!(Timestamp: Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, DeserializeOwned, Send, Sync, Unpin);

    let _: fn(&DeadLetter) -> &String = |it| &it.id;
    let _: fn(&DeadLetter) -> &Delivery = |it| &it.delivery;
    let _: fn(&DeadLetter) -> &Option<DedupKey> = |it| &it.key;
    let _: fn(&DeadLetter) -> &DeadLetterReason = |it| &it.reason;
    let _: fn(&DeadLetter) -> &u32 = |it| &it.attempts;
    let _: fn(&DeadLetter) -> &Option<Timestamp> = |it| &it.first_at;
    let _: fn(&DeadLetter) -> &Timestamp = |it| &it.last_at;
    let _: fn(Delivery, DedupKey, Fence, FailReason, Timestamp) -> DeadLetter = DeadLetter::of_operation;
    let _: fn(Delivery, DeadLetterReason, Timestamp) -> DeadLetter = DeadLetter::of_message;
    let _: fn(&DeadLetter) -> Vec<(&'static str, String)> = DeadLetter::headers;
    let _: With<DeadLetter, Option<DedupKey>> = DeadLetter::naming;
    let _: fn(DeadLetter, u32, Timestamp) -> DeadLetter = DeadLetter::with_history;
    let _ = DeadLetter::HEADER_PREFIX;
    has!(DeadLetter: Clone, Debug, Send, Sync, Unpin);

    let _: fn(&'static str) -> DeadLetterError = DeadLetterError::new;
    let _: With<DeadLetterError, &'static str> = DeadLetterError::with_source;
    has!(DeadLetterError: Clone, Debug, Display, Error, Send, Sync, Unpin);

    let _: fn(FailReason) -> DeadLetterReason = DeadLetterReason::Failed;
    let _: fn(String) -> DeadLetterReason = DeadLetterReason::BadId;
    let _: [DeadLetterReason; 3] =
        [DeadLetterReason::Conflict, DeadLetterReason::Undecodable, DeadLetterReason::Unreadable];
    let _: fn(&DeadLetterReason) -> &'static str = DeadLetterReason::code;
    let _: fn(&DeadLetterReason) -> Option<&str> = DeadLetterReason::detail;
    has!(DeadLetterReason: Clone, Debug, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(Position, Option<Bytes>) -> Delivery = Delivery::new;
    let _: With<Delivery, Option<Bytes>> = Delivery::with_key;
    let _: With<Delivery, Vec<Header>> = Delivery::with_headers;
    let _: With<Delivery, Option<u32>> = Delivery::with_attempt_hint;
    let _: With<Delivery, Option<Timestamp>> = Delivery::with_sent_at;
    let _: With<Delivery, String> = Delivery::with_original;
    let _: fn(&Delivery) -> Option<&Bytes> = Delivery::payload;
    let _: fn(&Delivery) -> Option<&Bytes> = Delivery::key;
    let _: fn(&Delivery) -> &[Header] = Delivery::headers;
    let _: fn(&Delivery) -> Option<Option<&Bytes>> = |it| it.header("id").next();
    let _: fn(&Delivery) -> Option<&str> = Delivery::traceparent;
    let _: fn(&Delivery) -> Option<String> = Delivery::tracestate;
    let _: fn(&Delivery) -> HashMap<String, String> = Delivery::trace_context;
    let _: fn(&Delivery) -> &Position = Delivery::position;
    let _: fn(&Delivery) -> Option<u32> = Delivery::attempt_hint;
    let _: fn(&Delivery) -> Option<Timestamp> = Delivery::sent_at;
    let _: fn(&Delivery) -> Option<&String> = Delivery::original;
    let _: fn(&Delivery) -> usize = Delivery::size;
    has!(Delivery: Clone, Debug, Send, Sync, Unpin);

    let _: fn(&'static str, i32, i64) -> Position = Position::in_log;
    let _: fn(&'static str) -> Position = Position::in_queue;
    let _: fn(&Position) -> &Arc<str> = Position::source;
    let _: fn(&Position) -> Option<i32> = Position::partition;
    let _: fn(&Position) -> Option<i64> = Position::offset;
    has!(Position: Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Display, Send, Sync, Unpin);

    let _: fn(&'static str, &'static str) -> InvalidSetting = InvalidSetting::new;
    let _: fn(&'static str, &String, RangeInclusive<String>) -> Result<(), InvalidSetting> =
        InvalidSetting::unless_within;
    let _: fn(&InvalidSetting) -> &'static str = InvalidSetting::field;
    has!(InvalidSetting: Clone, Debug, PartialEq, Eq, Display, Error, Send, Sync, Unpin);

    let _: fn(Option<&[u8]>) -> Fingerprint = Fingerprint::raw;
    let _: fn(Option<&[u8]>, &[String]) -> Fingerprint = Fingerprint::canonical_json;
    let _: fn(u8, &[u8]) -> Fingerprint = Fingerprint::custom;
    let _: fn(&Fingerprint) -> u8 = Fingerprint::version;
    let _: fn(&Fingerprint, &Fingerprint) -> bool = Fingerprint::conflicts_with;
    let _ = Fingerprint::FIRST_CUSTOM_VERSION;
    has!(Fingerprint: Copy, Clone, Debug, PartialEq, Eq, Hash, Serialize, DeserializeOwned, Send, Sync, Unpin);

    let _: fn(Vec<String>) -> FingerprintPolicy = |leave_out| FingerprintPolicy::CanonicalJson { leave_out };
    let _: [FingerprintPolicy; 3] =
        [FingerprintPolicy::RawPayload, FingerprintPolicy::CloudEvent, FingerprintPolicy::Unchecked];
    let _: fn(&FingerprintPolicy, &Delivery) -> Option<Fingerprint> = FingerprintPolicy::of;
    has!(FingerprintPolicy: Clone, Debug, Default, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(&Context) -> &Delivery = Context::delivery;
    let _: fn(&Context) -> &[u8] = Context::payload;
    let _: fn(&Context) -> Result<String, Failure> = Context::json;
    let _: fn(&Context) -> Option<&str> = Context::traceparent;
    let _: fn(&Context) -> &DedupKey = Context::key;
    let _: fn(&Context) -> u32 = Context::attempt;
    let _: fn(&Context) -> bool = Context::interrupted;
    let _: fn(&Context) -> Fence = Context::fence;
    let _: fn(&Context, &str, usize) -> Result<String, InvalidSetting> = Context::downstream_key;
    let _: fn(&Context, Ready<()>) = Context::after_completion;
    let _: fn(&Context) -> &CancellationToken = Context::cancelled;
    has!(Context: Clone, Debug, Send, Sync, Unpin);

    let _: fn(&'static str) -> Failure = Failure::retry;
    let _: fn(Duration) -> Failure = Failure::retry_after;
    let _: fn(&'static str) -> Failure = Failure::reject;
    let _: fn(&'static str) -> Failure = Failure::park;
    let _: fn() -> Failure = Failure::ignore;
    let _: With<Failure, &'static str> = Failure::because;
    let _: fn(std::io::Error) -> Failure = From::from;
    has!(Failure: Debug, Send, Sync, Unpin);

    let _: fn() -> Reply = Reply::none;
    let _: fn(&'static str) -> Reply = Reply::bytes;
    let _: fn(&String) -> Result<Reply, Failure> = Reply::json;
    let _: fn(()) -> Reply = From::from;
    let _: fn(Bytes) -> Reply = From::from;
    has!(Reply: Clone, Debug, Default, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(&'static str, usize) -> InvalidId = |what, max| InvalidId::Empty { what, max };
    let _: fn(&'static str, usize, usize) -> InvalidId =
        |what, len, max| InvalidId::TooLong { what, len, max };
    let _: fn(&'static str, usize) -> InvalidId = |what, at| InvalidId::ControlCharacter { what, at };
    let _: fn(&'static str, usize) -> InvalidId = |what, at| InvalidId::NotUtf8 { what, at };
    has!(InvalidId: Copy, Clone, Debug, PartialEq, Eq, Display, Error, Send, Sync, Unpin);

    assert_eq!(einmal::MAX_LEN, 255usize);
    assert_eq!(einmal::MAX_PREFIX_LEN, 32usize);

    let _: fn(&'static str) -> Result<MessageId, InvalidId> = MessageId::new;
    let _: fn(&[u8]) -> Result<MessageId, InvalidId> = MessageId::from_bytes;
    let _: fn(&MessageId) -> &str = MessageId::as_str;
    has!(MessageId: Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Display, Send, Sync, Unpin);

    let _: fn(&'static str) -> Result<Scope, InvalidId> = Scope::new;
    let _: fn(&str, &'static str) -> Result<Scope, InvalidId> = Scope::with_prefix;
    let _: fn(&Scope) -> &str = Scope::as_str;
    has!(Scope: Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Display, Send, Sync, Unpin);

    let _: fn(SledStore, Settings) -> Result<Idempotent<SledStore, ()>, InvalidSetting> =
        Idempotent::without_handler;
    let _: fn(SledStore, Job, Settings) -> Result<Idempotent<SledStore, Job>, InvalidSetting> =
        Idempotent::<SledStore, Job>::new;
    let _: fn(
        SledStore,
        InTree,
        Settings,
    ) -> Result<Idempotent<SledStore, InTx<SledStore, InTree>>, InvalidSetting> = Idempotent::in_tx;
    let _: fn(&Idempotent<SledStore, Job>) -> &SledStore = Idempotent::<SledStore, Job>::store;
    let _: fn(&Idempotent<SledStore, Job>) -> Observed = Idempotent::<SledStore, Job>::observed;
    let _: fn(&Idempotent<SledStore, Job>) -> Claim = Idempotent::<SledStore, Job>::unclaimed;
    let _: fn(&Idempotent<SledStore, Job>) = Idempotent::<SledStore, Job>::saw_no_key;
    has!(Idempotent<SledStore, Job>: Clone, Debug, Send, Sync, Unpin);

    let _: fn(Arc<str>) -> IdSource = IdSource::Header;
    let _: fn(Arc<str>) -> IdSource = IdSource::DebeziumOutbox;
    let _: fn(Arc<str>) -> IdSource = IdSource::JsonPointer;
    let _: fn(CustomId) -> IdSource = IdSource::Custom;
    let _: [IdSource; 4] =
        [IdSource::CloudEvents, IdSource::MassTransit, IdSource::RecordKey, IdSource::Position];
    let _: fn() -> IdSource = IdSource::cloud_events;
    let _: fn() -> IdSource = IdSource::debezium_outbox;
    let _: fn() -> IdSource = IdSource::mass_transit;
    let _: fn(&'static str) -> IdSource = IdSource::header;
    let _: fn(&'static str) -> IdSource = IdSource::json_pointer;
    let _: fn(fn(&Delivery) -> Option<String>) -> IdSource = IdSource::custom;
    has!(IdSource: Clone, Debug, Send, Sync, Unpin);

    let _: fn([IdSource; 1]) -> Identify = Identify::new;
    let _: With<Identify, MissingIdPolicy> = Identify::or;
    let _: fn(&Identify) -> MissingIdPolicy = Identify::missing;
    let _: fn(&Identify, &Delivery) -> Result<MessageId, NoId> = Identify::identify;
    has!(Identify: Clone, Debug, Default, Send, Sync, Unpin);

    let _: [MissingIdPolicy; 3] =
        [MissingIdPolicy::DeadLetter, MissingIdPolicy::Position, MissingIdPolicy::Fail];
    has!(MissingIdPolicy: Copy, Clone, Debug, Default, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(String) -> NoId = |looked_in| NoId::Missing { looked_in };
    let _: fn(String, InvalidId) -> NoId = |place, problem| NoId::Invalid { place, problem };
    let _: fn(String, &'static str) -> NoId = |place, problem| NoId::Malformed { place, problem };
    let _: fn(String) -> NoId = |place| NoId::Ambiguous { place };
    let _: [NoId; 1] = [NoId::Panicked];
    has!(NoId: Clone, Debug, PartialEq, Eq, Display, Error, Send, Sync, Unpin);

    let _: fn(&Mode) = |it| match it {
        Mode::Off | Mode::Observe | Mode::Enforce => (),
    };
    let _: fn(Mode) -> &'static str = Mode::name;
    has!(Mode: Copy, Clone, Debug, Default, PartialEq, Eq, Hash, Display, Send, Sync, Unpin);

    let _: fn(Mode) -> ModeSwitch = ModeSwitch::new;
    let _: fn(&ModeSwitch) -> Mode = ModeSwitch::get;
    let _: fn(&ModeSwitch, Mode) = ModeSwitch::set;
    let _: fn(Mode) -> ModeSwitch = From::from;
    has!(ModeSwitch: Clone, Debug, Default, Send, Sync, Unpin);

    let _: fn(&Observed) -> [u64; 11] = |it| {
        [
            it.would_run,
            it.would_duplicate,
            it.would_conflict,
            it.would_in_progress,
            it.would_not_yet,
            it.would_dead_letter,
            it.would_reject,
            it.unknown,
            it.would_fail,
            it.would_give_up,
            it.not_stored,
        ]
    };
    has!(Observed: Copy, Clone, Debug, Default, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(String) -> FailReason = FailReason::Rejected;
    let _: fn(String) -> FailReason = FailReason::Parked;
    let _: [FailReason; 2] = [FailReason::Attempts, FailReason::CrashLoop];
    let _: fn(&FailReason) -> &'static str = FailReason::code;
    let _: fn(&FailReason) -> Option<&str> = FailReason::detail;
    has!(FailReason: Clone, Debug, PartialEq, Eq, Display, Serialize, DeserializeOwned, Send, Sync, Unpin);

    let _: fn(FailReason, Timestamp, u32) -> Failed = |reason, at, attempts| Failed { reason, at, attempts };
    has!(Failed: Clone, Debug, PartialEq, Eq, Serialize, DeserializeOwned, Send, Sync, Unpin);

    assert_eq!(einmal::MAX_REASON_LEN, 512usize);

    let _: fn(StoredResult, Timestamp, u32) -> Outcome =
        |result, at, attempt| Outcome { result, at, attempt };
    has!(Outcome: Clone, Debug, PartialEq, Eq, Serialize, DeserializeOwned, Send, Sync, Unpin);

    let _: fn(Bytes) -> StoredResult = StoredResult::Kept;
    let _: fn(u64) -> StoredResult = |len| StoredResult::NotKept { len };
    let _: fn(&StoredResult) = |it| match it {
        StoredResult::None | StoredResult::Kept(_) | StoredResult::NotKept { len: _ } => (),
    };
    let _: fn(Option<Bytes>, usize) -> StoredResult = StoredResult::within;
    let _: fn(&StoredResult) -> Option<&Bytes> = StoredResult::bytes;
    has!(StoredResult: Clone, Debug, PartialEq, Eq, Serialize, DeserializeOwned, Send, Sync, Unpin);

    let _: fn(Duration, f64, Duration) -> Backoff = |initial, factor, max| Backoff { initial, factor, max };
    let _: fn(&Backoff, u32) -> Duration = Backoff::ceiling;
    let _: fn(&Backoff, u32) -> Duration = Backoff::delay;
    has!(Backoff: Copy, Clone, Debug, Default, PartialEq, Send, Sync, Unpin);

    let _: fn() -> PolicyBuilder = Policy::builder;
    let _: fn(&Policy) -> Rules = Policy::rules;
    let _: fn(&Policy) -> Duration = Policy::max_run;
    let _: fn(&Policy) -> Backoff = Policy::backoff;
    let _: fn(&Policy) -> Duration = Policy::max_wait;
    let _: fn(&Policy) -> usize = Policy::pipeline;
    let _: fn(&Policy) -> usize = Policy::max_result;
    has!(Policy: Copy, Clone, Debug, Default, PartialEq, Send, Sync, Unpin);

    let _: With<PolicyBuilder, Duration> = PolicyBuilder::lease;
    let _: With<PolicyBuilder, Duration> = PolicyBuilder::retention;
    let _: With<PolicyBuilder, u32> = PolicyBuilder::max_failures;
    let _: With<PolicyBuilder, u32> = PolicyBuilder::max_crashes;
    let _: With<PolicyBuilder, Duration> = PolicyBuilder::max_run;
    let _: With<PolicyBuilder, Backoff> = PolicyBuilder::backoff;
    let _: With<PolicyBuilder, Duration> = PolicyBuilder::max_wait;
    let _: With<PolicyBuilder, usize> = PolicyBuilder::pipeline;
    let _: With<PolicyBuilder, usize> = PolicyBuilder::max_result;
    let _: fn(PolicyBuilder) -> Result<Policy, InvalidSetting> = PolicyBuilder::build;
    has!(PolicyBuilder: Copy, Clone, Debug, Send, Sync, Unpin);

    let _: fn(String) -> Answer<String> = Answer::<String>::Ran;
    let _: fn(String) -> Answer<String> = Answer::<String>::Replayed;
    let _: fn(Duration) -> Answer<String> = |retry_after| Answer::InProgress { retry_after };
    let _: fn(Duration) -> Answer<String> = |retry_after| Answer::NotYet { retry_after };
    let _: fn(FailReason) -> Answer<String> = Answer::<String>::GivenUp;
    let _: fn(&Answer<String>) = |it| match it {
        Answer::Ran(_)
        | Answer::Replayed(_)
        | Answer::ReplayedWithoutResult
        | Answer::InProgress { retry_after: _ }
        | Answer::NotYet { retry_after: _ }
        | Answer::Conflict
        | Answer::GivenUp(_) => (),
    };
    has!(Answer<String>: Clone, Debug, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(Infallible) -> RunError<Infallible> = RunError::<Infallible>::Work;
    let _: fn(StoreError) -> RunError<Infallible> = RunError::<Infallible>::Store;
    let _: fn(Unsettled) -> RunError<Infallible> = RunError::<Infallible>::Unsettled;
    let _: fn(Unsettled) -> RunError<Infallible> = RunError::<Infallible>::NotCommitted;
    let _: fn(Category) -> RunError<Infallible> = RunError::<Infallible>::Result;
    let _: [RunError<Infallible>; 1] = [RunError::Outrun];
    has!(RunError<Infallible>: Debug, Display, Error, Send, Sync, Unpin);

    let _: fn(Scope) -> Settings = Settings::new;
    let _: With<Settings, Scope> = Settings::scope;
    let _: With<Settings, Identify> = Settings::identify;
    let _: With<Settings, FingerprintPolicy> = Settings::fingerprint;
    let _: With<Settings, Policy> = Settings::policy;
    let _: With<Settings, Letters> = Settings::dead_letters;
    let _: fn(Settings) -> Settings = Settings::retry_rejected;
    let _: With<Settings, fn(&Span, &Delivery)> = Settings::on_span;
    let _: With<Settings, Mode> = Settings::mode;
    let _: With<Settings, Arc<dyn Clock>> = Settings::clock;
    has!(Settings: Clone, Debug, Default, Send, Sync, Unpin);

    let _: fn(Settled) -> Disposition = Disposition::Settle;
    let _: fn(Later, Duration) -> Disposition = |why, retry_after| Disposition::Later { why, retry_after };
    let _: fn(Unsettled) -> Disposition = Disposition::Unsettled;
    let _: fn(&Disposition) = |it| match it {
        Disposition::Settle(_)
        | Disposition::Later { why: _, retry_after: _ }
        | Disposition::Unsettled(_) => (),
    };
    has!(Disposition: Debug, Send, Sync, Unpin);

    let _: fn(&Later) = |it| match it {
        Later::InProgress | Later::NotYet | Later::Failed | Later::FailedUncharged => (),
    };
    has!(Later: Copy, Clone, Debug, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(Option<Bytes>) -> Settled = |result| Settled::Ran { result };
    let _: fn(Option<Bytes>) -> Settled = |result| Settled::Passed { result };
    let _: fn(Outcome) -> Settled = Settled::Duplicate;
    let _: fn(Failed) -> Settled = Settled::FailedBefore;
    let _: fn(DeadLetterReason, bool) -> Settled = |reason, ran| Settled::DeadLettered { reason, ran };
    let _: [Settled; 1] = [Settled::Ignored];
    has!(Settled: Debug, Send, Sync, Unpin);

    let _: fn(StoreError) -> Unsettled = Unsettled::Store;
    let _: fn(Refusal) -> Unsettled = Unsettled::Refused;
    let _: fn(Option<StoreError>) -> Unsettled = Unsettled::OutcomeUnknown;
    let _: fn(DeadLetterError) -> Unsettled = Unsettled::DeadLetter;
    let _: fn(NoId) -> Unsettled = Unsettled::NoId;
    let _: [Unsettled; 2] = [Unsettled::LeaseLost, Unsettled::Cancelled];
    let _: fn(&Unsettled) -> bool = Unsettled::is_fatal;
    has!(Unsettled: Debug, Display, Error, Send, Sync, Unpin);

    assert_eq!(names::RECEIVED, "einmal_received_total");
    assert_eq!(names::ANSWERED, "einmal_answered_total");
    assert_eq!(names::IN_FLIGHT, "einmal_in_flight");
    assert_eq!(names::IN_FLIGHT_BYTES, "einmal_in_flight_bytes");
    assert_eq!(names::WAITING, "einmal_waiting");
    assert_eq!(names::RUNS, "einmal_runs_total");
    assert_eq!(names::HANDLER_SECONDS, "einmal_handler_seconds");
    assert_eq!(names::SETTLE_SECONDS, "einmal_delivery_to_settle_seconds");
    assert_eq!(names::TAKEN_OVER, "einmal_lease_taken_over_total");
    assert_eq!(names::LEASE_LOST, "einmal_lease_lost_total");
    assert_eq!(names::WAIT_TIMED_OUT, "einmal_wait_timed_out_total");
    assert_eq!(names::DEAD_LETTERED, "einmal_dead_lettered_total");
    assert_eq!(names::DEAD_LETTER_ERRORS, "einmal_dead_letter_errors_total");
    assert_eq!(names::STORE_ERRORS, "einmal_store_errors_total");
    assert_eq!(names::REFUSED, "einmal_settle_refused_total");
    assert_eq!(names::TX_CONFLICTS, "einmal_tx_conflicts_total");
    assert_eq!(names::OBSERVED, "einmal_observed_total");
    assert_eq!(names::MODE, "einmal_mode");
    assert_eq!(names::LIVE_KEYS, "einmal_live_keys");
    assert_eq!(names::BYTES_ON_DISK, "einmal_bytes_on_disk");
    assert_eq!(names::PURGED, "einmal_purged_total");
}

/// The method is hidden from the docs, but can be implemented.
struct OwnRun;

#[async_trait::async_trait]
impl Run for OwnRun {
    async fn run(
        &self,
        _: einmal::Context,
        _: &einmal::claim::Claim,
    ) -> Result<einmal::Effect, einmal::Failure> {
        Ok(Reply::none().into())
    }
}

#[test]
fn a_run_of_ones_own_is_a_handler() {
    has!(OwnRun: Run);
}
