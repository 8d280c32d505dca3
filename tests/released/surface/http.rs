use std::fmt::Debug;
use std::future::Ready;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use einmal::claim::Fence;
use einmal::{Clock, DedupKey, InvalidSetting, Mode, Observed, SledStore, StoreError};
use einmal_http::{
    Body, DoNotKeep, Execution, Fingerprints, IdempotencyLayer, IdempotencyLayerBuilder, IdempotencyService,
    InFlight, Inbox, MissingKey, NoScope, OnAbandon, OnStoreError, Operation, ResponsePolicy, names,
};
use http::request;
use http::response::Parts;
use http::{HeaderName, Method};
use http_body_util::Full;

use super::{With, has};

type OfTenant = fn(&request::Parts) -> Ready<Result<String, NoScope>>;

pub fn http() {
    has!(Body<Full<Bytes>>: Debug, Send, Sync, Unpin);

    let _: With<IdempotencyLayerBuilder, OfTenant> = IdempotencyLayerBuilder::scope;
    let _: fn(IdempotencyLayerBuilder) -> IdempotencyLayerBuilder = IdempotencyLayerBuilder::unscoped;
    let _: With<IdempotencyLayerBuilder, Duration> = IdempotencyLayerBuilder::retention;
    let _: With<IdempotencyLayerBuilder, Duration> = IdempotencyLayerBuilder::lease;
    let _: With<IdempotencyLayerBuilder, HeaderName> = IdempotencyLayerBuilder::header_name;
    let _: With<IdempotencyLayerBuilder, bool> = IdempotencyLayerBuilder::strict_header;
    let _: With<IdempotencyLayerBuilder, &'static str> = IdempotencyLayerBuilder::key_prefix;
    let _: With<IdempotencyLayerBuilder, usize> = IdempotencyLayerBuilder::max_key_length;
    let _: With<IdempotencyLayerBuilder, usize> = IdempotencyLayerBuilder::max_scope_length;
    let _: With<IdempotencyLayerBuilder, MissingKey> = IdempotencyLayerBuilder::missing_header;
    let _: With<IdempotencyLayerBuilder, Mode> = IdempotencyLayerBuilder::mode;
    let _: With<IdempotencyLayerBuilder, [Method; 1]> = IdempotencyLayerBuilder::methods;
    let _: With<IdempotencyLayerBuilder, Fingerprints> = IdempotencyLayerBuilder::fingerprint;
    let _: With<IdempotencyLayerBuilder, InFlight> = IdempotencyLayerBuilder::in_flight;
    let _: With<IdempotencyLayerBuilder, usize> = IdempotencyLayerBuilder::max_waiting;
    let _: With<IdempotencyLayerBuilder, ResponsePolicy> = IdempotencyLayerBuilder::responses;
    let _: With<IdempotencyLayerBuilder, HeaderName> = IdempotencyLayerBuilder::replay_header;
    let _: With<IdempotencyLayerBuilder, usize> = IdempotencyLayerBuilder::max_request_body;
    let _: With<IdempotencyLayerBuilder, usize> = IdempotencyLayerBuilder::max_response_body;
    let _: With<IdempotencyLayerBuilder, Duration> = IdempotencyLayerBuilder::max_response_time;
    let _: With<IdempotencyLayerBuilder, Execution> = IdempotencyLayerBuilder::execution;
    let _: With<IdempotencyLayerBuilder, usize> = IdempotencyLayerBuilder::max_running;
    let _: With<IdempotencyLayerBuilder, OnStoreError> = IdempotencyLayerBuilder::on_store_error;
    let _: With<IdempotencyLayerBuilder, &'static str> = IdempotencyLayerBuilder::problem_type_base;
    let _: With<IdempotencyLayerBuilder, Arc<dyn Clock>> = IdempotencyLayerBuilder::clock;
    let _: fn(IdempotencyLayerBuilder) -> Result<IdempotencyLayer, InvalidSetting> =
        IdempotencyLayerBuilder::build;
    has!(IdempotencyLayerBuilder: Clone, Debug, Send, Sync, Unpin);

    let _: fn(Fingerprints) -> Fingerprints = Fingerprints::without_method;
    let _: fn(Fingerprints) -> Fingerprints = Fingerprints::without_path;
    let _: fn(Fingerprints) -> Fingerprints = Fingerprints::without_query;
    let _: fn(Fingerprints) -> Fingerprints = Fingerprints::without_body;
    let _: fn(Fingerprints) -> Fingerprints = Fingerprints::canonical_json;
    has!(Fingerprints: Copy, Clone, Debug, Default, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(&Inbox<SledStore>) -> Result<(), StoreError> = Inbox::<SledStore>::roll_back;
    has!(Inbox<SledStore>: Clone, Debug, Send, Sync, Unpin);

    let _: fn(SledStore) -> IdempotencyLayerBuilder = IdempotencyLayer::builder;
    let _: fn(SledStore) -> IdempotencyLayerBuilder = IdempotencyLayer::builder_in_tx;
    let _: fn(&IdempotencyLayer) -> IdempotencyLayerBuilder = IdempotencyLayer::to_builder;
    let _: fn(&IdempotencyLayer) -> Observed = IdempotencyLayer::observed;
    has!(IdempotencyLayer: Clone, Debug, Send, Sync, Unpin);

    let _: fn(&Operation) -> &DedupKey = Operation::key;
    let _: fn(&Operation, &str, usize) -> Result<String, InvalidSetting> = Operation::downstream_key;
    let _: fn(&Operation) -> Fence = Operation::fence;
    let _: fn(&Operation) -> bool = Operation::is_first_attempt;
    has!(Operation: Clone, Debug, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(OnAbandon) -> Execution = Execution::Inline;
    let _: fn(&Execution) = |it| match it {
        Execution::Detached | Execution::Inline(_) => (),
    };
    has!(Execution: Copy, Clone, Debug, Default, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(Duration) -> InFlight = InFlight::Wait;
    let _: fn(&InFlight) = |it| match it {
        InFlight::Refuse | InFlight::Wait(_) => (),
    };
    has!(InFlight: Copy, Clone, Debug, Default, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(&MissingKey) = |it| match it {
        MissingKey::Reject | MissingKey::Pass => (),
    };
    has!(MissingKey: Copy, Clone, Debug, Default, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(&NoScope) = |it| match it {
        NoScope::Missing | NoScope::Unauthorized => (),
    };
    has!(NoScope: Copy, Clone, Debug, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(&OnAbandon) = |it| match it {
        OnAbandon::KeepUntilLease | OnAbandon::Release => (),
    };
    has!(OnAbandon: Copy, Clone, Debug, Default, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(&OnStoreError) = |it| match it {
        OnStoreError::Refuse | OnStoreError::Run => (),
    };
    has!(OnStoreError: Copy, Clone, Debug, Default, PartialEq, Eq, Send, Sync, Unpin);

    assert_eq!(einmal_http::REPLAYED, "idempotent-replayed");

    let _ = DoNotKeep;
    has!(DoNotKeep: Copy, Clone, Debug, Default, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(Arc<dyn Fn(&Parts) -> bool + Send + Sync>) -> ResponsePolicy = ResponsePolicy::Custom;
    let _: [ResponsePolicy; 4] = [
        ResponsePolicy::Deterministic,
        ResponsePolicy::Everything,
        ResponsePolicy::Stripe,
        ResponsePolicy::SuccessOnly,
    ];
    let _: fn(fn(&Parts) -> bool) -> ResponsePolicy = ResponsePolicy::custom;
    has!(ResponsePolicy: Clone, Debug, Default, Send, Sync, Unpin);

    has!(IdempotencyService<String>: Clone, Debug, Send, Sync, Unpin);

    assert_eq!(names::REQUESTS, "einmal_http_requests_total");
}
