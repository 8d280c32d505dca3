//! Tests of the statement that claims queue entries together with their cancellations.

use einmal::claim::{ClaimAnswer, ClaimRequest};
use einmal::jobs::{Job, Jobs};
use einmal::store::queue::{NoteRequest, QueueStore};
use einmal::{Context, DedupStore, Failure};
use einmal_postgres::PostgresStore;

use super::shared_accepts::accept_request;
use crate::common::proxy::recording;
use crate::common::{Schema, claim, request};
use crate::jobs::run_until_empty;

#[tokio::test]
async fn claim_reports_only_released_entries_without_a_cancellation_as_uncancelled() {
    let Some(schema) = Schema::create().await else { return };
    let store = schema.store().await;
    let ids = ["unstarted", "started", "cancelled", "held", "absent"];
    let accepted = ids.map(accept_request);
    let entries = accepted.each_ref().map(|request| request.entry.id);
    store.accept(accepted[..4].to_vec()).await.unwrap();
    store.note(entries[2], NoteRequest::Cancel).await.unwrap();
    claim(&store, "held").await;

    let requests = ids.map(|id| ClaimRequest { started: id != "unstarted", ..request(id) });
    let in_order = requests.clone().map(|request| ClaimRequest { group: Some(0), ..request });
    assert!(store.__private_claim_entries(&in_order, &entries).await.is_none());
    let responses = store.__private_claim_entries(&requests, &entries).await.unwrap();
    let summary = responses.into_iter().zip(&requests).map(|(response, request)| {
        let (response, is_uncancelled) = response.unwrap();
        (matches!(response, ClaimAnswer::Acquired(claim) if claim.token == request.token), is_uncancelled)
    });
    assert_eq!(
        Vec::from_iter(summary),
        [(true, true), (true, true), (true, false), (false, false), (true, false)]
    );
    assert_eq!(schema.select_text("SELECT count(*)::text FROM @.records WHERE flags = 0").await, "1");
}

#[tokio::test]
async fn worker_claims_accepted_jobs_without_the_function_claim() {
    let Some(schema) = Schema::create().await else { return };
    let (proxy, sent) = recording(schema.address()).await;
    let store = PostgresStore::connect(schema.config_at(&proxy.address).build().unwrap()).await.unwrap();
    let jobs = Jobs::builder(store.clone(), "jobs").build().unwrap();
    let has_sent = |text| String::from_utf8_lossy(&sent.lock().unwrap()).contains(text);
    jobs.enqueue_all((0..20).map(|number| Job::new(number.to_string(), ""))).await.unwrap();
    run_until_empty(&store, jobs.worker().handle(async |_: Context| Ok::<_, Failure>(())).unwrap()).await;
    assert!(has_sent("is_uncancelled") && !has_sent(".claim("));
}
