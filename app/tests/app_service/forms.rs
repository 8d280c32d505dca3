//! Forms that arrive over HTTP.

use std::sync::{Arc, Mutex};

use einmal::MemoryStore;
use einmal_app::axum::Router;
use einmal_app::axum::body::Body;
use einmal_app::axum::http::Request;
use einmal_app::axum::routing::post;
use einmal_app::webhook::{Provider, WebhookReceiver};
use einmal_app::{CancellationToken, Form, Service, handler};
use einmal_test_support::http::Reply;
use serde::Deserialize;
use tower_service::Service as _;

use crate::common::until;

/// Status callbacks, and their signatures for `https://example.com/sms` with the token `hush`.
const CALLBACKS: [(&str, &str); 3] = [
    ("MessageSid=SM1&MessageStatus=sent&To=%2B4930123", "SH2XlIL1Q1QnGSvvq9Tq2CRAyEY="),
    ("MessageSid=SM1&MessageStatus=delivered&To=%2B4930123", "0VMC+SD0L0z2LyJcJcmH/xhz0oo="),
    ("MessageSid=SM2&MessageStatus=sent&To=%2B4930456", "L2Hk2W+jQdMaWoRTdu32zNLsN5w="),
];

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Receipt {
    message_status: String,
    to: String,
}

async fn deliver(app: &Router, (body, signature): (&'static str, &str)) -> Reply {
    let request = Request::post("/sms")
        .header("content-type", "application/x-www-form-urlencoded; charset=utf-8")
        .header("x-twilio-signature", signature);
    Reply::collect(app.clone().call(request.body(Body::from(body)).unwrap()).await.unwrap()).await
}

#[tokio::test]
async fn signed_twilio_forms_are_read_and_ordered_by_their_field() {
    let started = Arc::new(Mutex::new(Vec::<String>::new()));
    let may_finish = CancellationToken::new();
    let (journal, gate) = (Arc::clone(&started), may_finish.clone());
    let record = handler(move |Form(receipt): Form<Receipt>| {
        journal.lock().unwrap().push(format!("{} {}", receipt.to, receipt.message_status));
        gate.clone().cancelled_owned()
    });
    let twilio = Provider::twilio(["hush"], "https://example.com/sms").unwrap().not_reading();
    let receiver = WebhookReceiver::builder(twilio, "receipts").ordering_key_at("/MessageSid");
    let service = Service::builder(MemoryStore::default()).accept_webhook("/sms", receiver, record);
    let (einmal, _running) = service.start().await.unwrap();
    let app = einmal.routes();
    let seen = || started.lock().unwrap().clone();
    for callback in CALLBACKS {
        assert!(deliver(&app, callback).await.status.is_success());
        until("the first receipt", || !seen().is_empty()).await;
    }
    until("the other key's receipt", || seen().len() >= 2).await;
    assert_eq!(seen(), ["+4930123 sent", "+4930456 sent"]);
    may_finish.cancel();
    until("the receipt that has waited", || seen().len() == 3).await;
    assert_eq!(seen()[2], "+4930123 delivered");
}

#[tokio::test]
async fn form_is_also_an_extractor_of_routes() {
    async fn recipient(Form(receipt): Form<Receipt>) -> String {
        receipt.to
    }
    let app = Router::new().route("/sms", post(recipient));
    assert_eq!(String::from_utf8_lossy(&deliver(&app, CALLBACKS[0]).await.body), "+4930123");
}
