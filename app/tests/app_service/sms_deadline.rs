//! A service sends a mail if an SMS is not delivered within an hour. Its timers follow the webhook of the receipts.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal::jobs::Status;
use einmal_app::axum::body::Body;
use einmal_app::axum::http::Request;
use einmal_app::webhook::{Provider, Verified, WebhookReceiver};
use einmal_app::{
    CancellationToken, Consumer, Failure, Job, Jobs, Json, Service, SledStore, State, handler, store,
};
use tower_service::Service as _;

use crate::common::TIMEOUT;

/// There are more receipts than concurrent handlers, so some have not started when the service stops.
const SENT: u32 = 100;

fn has_receipt(sms: u32) -> bool {
    !sms.is_multiple_of(5)
}

/// The application's own table, which outlives a restart.
#[derive(Default)]
struct Table {
    delivered: Mutex<BTreeSet<u32>>,
    mailed: Mutex<Vec<u32>>,
}

#[derive(Clone)]
struct App {
    table: Arc<Table>,
    /// With this token, the handler of a receipt hangs until the token is cancelled, and then fails.
    outage: Option<CancellationToken>,
}

#[derive(serde::Deserialize)]
struct Receipt {
    sms: u32,
}

async fn record_receipt(Json(receipt): Json<Receipt>, State(app): State<App>) -> Result<(), Failure> {
    if let Some(outage) = &app.outage {
        outage.cancelled().await;
        return Err(Failure::retry("the table is unavailable"));
    }
    // The write is slower than a timer's read, so a timer that did not wait would overtake it.
    tokio::time::sleep(Duration::from_millis(200)).await;
    app.table.delivered.lock().unwrap().insert(receipt.sms);
    Ok(())
}

async fn mail_unless_delivered(Json(sms): Json<u32>, State(app): State<App>) -> Result<(), Failure> {
    if !app.table.delivered.lock().unwrap().contains(&sms) {
        app.table.mailed.lock().unwrap().push(sms);
    }
    Ok(())
}

async fn open(folder: &Path, app: App) -> (Service<SledStore>, Jobs) {
    let store = store::sled(folder).await.unwrap();
    let timers = Jobs::builder(store.clone(), "sms-timers").build().unwrap();
    let provider = Provider::custom("test", |webhook| Ok(Verified::Event(webhook.id_at("/id"))));
    let receipts = WebhookReceiver::builder(provider, "receipts").ordering_key_at("/sms");
    let mail = handler(mail_unless_delivered).with_state(app.clone());
    let service = Service::builder(store)
        .consume(Consumer::jobs(&timers).follows("/hooks/sms"), mail)
        .accept_webhook("/hooks/sms", receipts, handler(record_receipt).with_state(app))
        .shutdown_delay(Duration::ZERO);
    (service, timers)
}

/// Starts the timers, accepts the receipts, and stops before any receipt is in the table.
async fn accept_receipts(folder: &Path, table: Arc<Table>) {
    let outage = CancellationToken::new();
    let (service, timers) = open(folder, App { table, outage: Some(outage.clone()) }).await;
    let timer = |sms: u32| Job::json(sms.to_string(), &sms).unwrap().ordering_key(sms.to_string());
    let jobs = (0..SENT).map(|sms| timer(sms).after(Duration::from_hours(1)));
    assert!(timers.enqueue_all(jobs).await.unwrap().iter().all(Result::is_ok));

    let (handle, running) = service.start().await.unwrap();
    for sms in (0..SENT).filter(|sms| has_receipt(*sms)) {
        let receipt = format!(r#"{{"id": "receipt-{sms}", "sms": {sms}}}"#);
        let request = Request::post("/hooks/sms").body(Body::from(receipt)).unwrap();
        assert!(handle.routes().call(request).await.unwrap().status().is_success());
    }
    running.run_until(async { outage.cancel() }).await.unwrap();
}

/// Lets the hour pass while the service is stopped, and then runs the service until all timers have finished.
async fn restart_after_the_deadline(folder: &Path, table: Arc<Table>) {
    let (service, timers) = open(folder, App { table, outage: None }).await;
    for sms in 0..SENT {
        assert!(timers.reschedule(&sms.to_string(), Duration::ZERO).await.unwrap());
    }
    let (_handle, running) = service.start().await.unwrap();
    let all_timers = async {
        for sms in 0..SENT {
            let status = timers.wait(&sms.to_string(), TIMEOUT).await.unwrap();
            assert!(matches!(status, Some(Status::Done(_))), "the timer of SMS {sms} is {status:?}");
        }
    };
    running.run_until(all_timers).await.unwrap();
}

#[tokio::test]
async fn nobody_whose_receipt_was_accepted_before_a_restart_is_mailed() {
    let folder = tempfile::tempdir().unwrap();
    let table = Arc::<Table>::default();
    Box::pin(accept_receipts(folder.path(), Arc::clone(&table))).await;
    Box::pin(restart_after_the_deadline(folder.path(), Arc::clone(&table))).await;

    let mut mailed = table.mailed.lock().unwrap().clone();
    mailed.sort_unstable();
    assert_eq!(mailed, Vec::from_iter((0..SENT).filter(|sms| !has_receipt(*sms))));
}
