use std::error::Error;
use std::fmt::{Debug, Display};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use einmal::{Clock, FingerprintPolicy, InvalidSetting, Mode, Policy, SledStore, Timestamp};
use einmal_http::webhook::{Provider, Refused, Verified, Webhook, WebhookReceiver, WebhookReceiverBuilder};
use http::{HeaderMap, Uri};

use super::{InTree, Job, Letters, With, has};

pub fn webhook() {
    let _: fn([&'static str; 1]) -> Result<Provider, InvalidSetting> = Provider::cloud_events;
    let _: fn() -> Provider = Provider::cloud_events_from_anyone;
    let _: fn([&'static str; 1]) -> Result<Provider, InvalidSetting> = Provider::standard_webhooks;
    let _: fn([&'static str; 1]) -> Result<Provider, InvalidSetting> = Provider::svix;
    let _: fn([&'static str; 1]) -> Result<Provider, InvalidSetting> = Provider::stripe;
    let _: fn([&'static str; 1]) -> Result<Provider, InvalidSetting> = Provider::github;
    let _: fn([&'static str; 1]) -> Result<Provider, InvalidSetting> = Provider::shopify;
    let _: fn([&'static str; 1]) -> Result<Provider, InvalidSetting> = Provider::slack;
    let _: fn([&'static str; 1], &'static str) -> Result<Provider, InvalidSetting> = Provider::twilio;
    let _: fn([&'static str; 1], &'static str) -> Result<Provider, InvalidSetting> = Provider::square;
    let _: fn([&'static str; 1]) -> Result<Provider, InvalidSetting> = Provider::paddle;
    let _: fn(&'static str, fn(&Webhook<'_>) -> Result<Verified, Refused>) -> Provider = Provider::custom;
    let _: With<Provider, Duration> = Provider::tolerance;
    let _: fn(Provider) -> Provider = Provider::or_body_as_id;
    let _: With<Provider, &'static str> = Provider::reading;
    has!(Provider: Clone, Debug, Send, Sync, Unpin);

    let _: fn(Provider, &'static str) -> WebhookReceiverBuilder = WebhookReceiver::builder;
    has!(WebhookReceiver: Clone, Debug, Send, Sync, Unpin);

    let _: With<WebhookReceiverBuilder, Letters> = WebhookReceiverBuilder::dead_letters;
    let _: With<WebhookReceiverBuilder, Policy> = WebhookReceiverBuilder::policy;
    let _: With<WebhookReceiverBuilder, FingerprintPolicy> = WebhookReceiverBuilder::fingerprint;
    let _: With<WebhookReceiverBuilder, Mode> = WebhookReceiverBuilder::mode;
    let _: With<WebhookReceiverBuilder, usize> = WebhookReceiverBuilder::max_body;
    let _: With<WebhookReceiverBuilder, usize> = WebhookReceiverBuilder::max_running;
    let _: With<WebhookReceiverBuilder, Arc<dyn Clock>> = WebhookReceiverBuilder::clock;
    let _: fn(WebhookReceiverBuilder, SledStore, Job) -> Result<WebhookReceiver, InvalidSetting> =
        WebhookReceiverBuilder::build;
    let _: fn(WebhookReceiverBuilder, SledStore, InTree) -> Result<WebhookReceiver, InvalidSetting> =
        WebhookReceiverBuilder::build_in_tx;
    has!(WebhookReceiverBuilder: Debug, Send, Sync, Unpin);

    let _: fn(&'static str) -> Refused = Refused::Header;
    let _: fn(Duration, Duration) -> Refused = |off, tolerance| Refused::Time { off, tolerance };
    let _: [Refused; 1] = [Refused::Signature];
    has!(Refused: Copy, Clone, Debug, PartialEq, Eq, Display, Error, Send, Sync, Unpin);

    let _: fn(Option<String>) -> Verified = Verified::Event;
    let _: fn(String) -> Verified = Verified::Challenge;
    has!(Verified: Clone, Debug, PartialEq, Eq, Send, Sync, Unpin);

    let _: for<'a> fn(&'a Uri, &'a HeaderMap, &'a Bytes, Timestamp) -> Webhook<'a> =
        |uri, headers, body, at| Webhook { uri, headers, body, at };
    let _: for<'a> fn(&'a Webhook<'static>, &'static str) -> Result<&'a str, Refused> = Webhook::header;
    let _: fn(&[u8], &[&[u8]], &[u8]) -> bool = Webhook::is_signed;
    let _: fn(&Webhook<'static>, &str) -> Option<String> = Webhook::member;
    let _: fn(&Webhook<'static>, &str, &'static str, Duration) -> Result<(), Refused> = Webhook::signed_at;
    has!(Webhook<'static>: Debug, Send, Sync, Unpin);
}
