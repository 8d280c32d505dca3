//! A ledger that books each payment once.

use std::{fs, time::Duration};

use anyhow::{Context, Result};
use einmal_app::axum::{Router, http::StatusCode, routing::get, routing::post};
use einmal_app::jobs::{Enqueued, JobError};
use einmal_app::{Consumer, Job, Jobs, Json, ResultExt, Service, SledStore, SledTx, handler, store};

#[derive(serde::Deserialize)]
struct Payment {
    id: String,
    account: String,
    cents: i64,
}

/// The handler. Its writes are committed together with the record that the payment was handled.
async fn book(Json(payment): Json<Payment>, tx: &mut SledTx) -> Result<()> {
    let Payment { id, account, cents } = payment;
    let accounts = fs::read_to_string("accounts.txt").context("can't read accounts.txt")?;
    accounts.lines().find(|name| *name == account).context("unknown account").permanent()?;

    tx.append("ledger", format!("{id} {account} {cents}\n"))?;
    eprintln!("booking {id}");

    // This gives you time to kill the process in step 5.
    while fs::exists("hold")? {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

/// `POST /payments` puts a payment in the queue, with the payment's ID as the message ID.
async fn submit(jobs: &Jobs, body: String) -> (StatusCode, &'static str) {
    let Ok(payment) = serde_json::from_str::<Payment>(&body) else {
        return (StatusCode::BAD_REQUEST, "not a payment\n");
    };
    match jobs.enqueue(Job::new(payment.id, body)).await {
        Ok(Enqueued::New) => (StatusCode::ACCEPTED, "queued\n"),
        Ok(Enqueued::Known(_)) => (StatusCode::ACCEPTED, "duplicate\n"),
        Err(JobError::Conflict(_)) => (StatusCode::CONFLICT, "conflict\n"),
        Err(JobError::Id(_) | JobError::Invalid(_)) => (StatusCode::BAD_REQUEST, "invalid payment\n"),
        _ => (StatusCode::SERVICE_UNAVAILABLE, "not queued\n"),
    }
}

/// `GET /ledger` returns the first 100 committed entries.
fn entries(store: &SledStore) -> Result<Vec<u8>> {
    Ok(store.view("ledger")?.scan(None, 100)?.into_iter().flat_map(|(_, line)| line).collect())
}

#[tokio::main]
async fn main() -> Result<()> {
    let address = std::env::args().nth(1).context("usage: ledger HOST:PORT")?;
    let store = store::sled("ledger-store").await?;
    fs::write("ledger.pid", std::process::id().to_string())?;

    let jobs = Jobs::builder(store.clone(), "payments").build()?;
    let payments = Consumer::jobs(&jobs);
    let service = Service::builder(store.clone()).consume(payments, handler(book));

    let routes = Router::new()
        .route("/payments", post(async move |body| submit(&jobs, body).await))
        .route("/ledger", get(async move || entries(&store).map_err(|_| StatusCode::SERVICE_UNAVAILABLE)));
    service.serve(address, routes).run().await
}
