//! Properties of types that the API listing leaves out: lifetimes, module paths, the contents of re-exports, and the
//! bounds of auto traits.

use std::fmt::Debug;
use std::future::Ready;
use std::sync::Arc;

use bytes::Bytes;
use einmal::store::embedded::{EmbeddedConfig, EmbeddedConfigBuilder, EmbeddedStore};
use einmal::store::sled::Sled;
use einmal::worker::{Chosen, Incoming, WorkerBuilder};
use einmal::{Answer, Delivery, Idempotent, InTx, MemoryStore, RunError, SledStore, StoreError, Timestamp};
use einmal_amqp::lapin;
use einmal_http::client::KeptKeys;
use einmal_http::webhook::{Refused, Webhook};
use einmal_http::{Body, IdempotencyLayerBuilder, IdempotencyService, Inbox, NoScope, ResponsePolicy};
use einmal_kafka::{KafkaConfig, KafkaConfigBuilder, rdkafka};
use einmal_postgres::{PostgresTx, tokio_postgres};
use einmal_testkit::conformance::Case;
use einmal_testkit::{FaultyStore, Redelivered};
use http::{HeaderMap, Uri, request, response};
use http_body_util::Full;

use super::HandlerFn;
use crate::own::{CollectedDeadLetters, CustomAck, CustomBroker, CustomHarness, SumHandler};

#[test]
fn borrowed_values_keep_their_lifetimes() {
    let _: for<'a> fn(&'a Uri, &'a HeaderMap, &'a Bytes, Timestamp) -> Webhook<'a> =
        |uri, headers, body, at| Webhook { uri, headers, body, at };
    let _: for<'a> fn(&'a Webhook<'static>, &'static str) -> Result<&'a str, Refused> = Webhook::header;
    let _: fn(&Delivery) -> Option<Option<&Bytes>> = |delivery| delivery.header("id").next();
}

/// The listing shows only the last segment of a path, such as `Parts` or `Error`.
#[test]
fn foreign_types_come_from_the_same_modules() {
    type ScopeFn = fn(&request::Parts) -> Ready<Result<String, NoScope>>;
    let _: fn(IdempotencyLayerBuilder, ScopeFn) -> IdempotencyLayerBuilder = IdempotencyLayerBuilder::scope;
    let _: fn(fn(&response::Parts) -> bool) -> ResponsePolicy = ResponsePolicy::custom;
    let _: fn(Arc<dyn Fn(&response::Parts) -> bool + Send + Sync>) -> ResponsePolicy = ResponsePolicy::Custom;
    let _: fn(&'static str, &mut lapin::message::Delivery) -> Delivery = einmal_amqp::delivery_of;
    let _: fn(rdkafka::ClientConfig) -> KafkaConfigBuilder = KafkaConfig::builder;
    let _: fn(&tokio_postgres::Error) -> StoreError = einmal_postgres::store_error;
    let _: fn(&PostgresTx) -> &tokio_postgres::Client = PostgresTx::client;
}

/// Both `Tls` types became re-exports in version 0.1.1, so `api-compatible.txt` exempts them from the listing check.
#[test]
fn tls_types_of_the_adapters_keep_their_methods_and_traits() {
    fn check<T: Clone + Debug + Default + Send + Sync + Unpin>(
        _trust: fn(T, &'static str) -> T,
        _identity: fn(T, &'static str, &'static str) -> T,
    ) {
    }
    check(einmal_amqp::Tls::trust, einmal_amqp::Tls::identity);
    check(einmal_postgres::Tls::trust, einmal_postgres::Tls::identity);
}

/// For a generic type, the listing does not record which type arguments make it `Send`, `Sync` and `Unpin`.
#[test]
fn generic_types_keep_their_auto_traits() {
    fn check<T: Send + Sync + Unpin>() {}
    check::<(Idempotent<SledStore, HandlerFn>, InTx<SledStore, SumHandler>)>();
    check::<(Answer<String>, RunError<std::convert::Infallible>)>();
    check::<(EmbeddedConfig<Sled>, EmbeddedConfigBuilder<Sled>, EmbeddedStore<Sled>)>();
    check::<(Chosen<CollectedDeadLetters>, WorkerBuilder<CustomBroker>, Incoming<CustomAck>)>();
    check::<(Body<Full<Bytes>>, Inbox<SledStore>, IdempotencyService<String>, KeptKeys<SledStore>)>();
    check::<(FaultyStore<MemoryStore>, Redelivered<String, u32>, Case<CustomHarness>)>();
}
