//! Tests of a failed message's page, with a real worker.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use axum::Router;
use einmal::jobs::{Job, Jobs};
use einmal::{Backoff, Context, Failure, Policy};

use crate::fixture::{Fixture, Reply, confirm, open};

const PAGE: &str = "/message?scope=jobs:mail&id=welcome";

/// Returns a router whose job has failed twice and is a dead letter, and the number of runs. A third run succeeds.
async fn failed_job() -> (Router, Arc<AtomicU32>) {
    let (fixture, runs) = (Fixture::new().await, Arc::new(AtomicU32::new(0)));
    let jobs = Jobs::builder(fixture.store.clone(), "mail").build().unwrap();
    let counter = runs.clone();
    let handler = move |context: Context| {
        let result = match counter.fetch_add(1, Ordering::SeqCst) {
            0 => Err(Failure::retry("<connection> reset")),
            1 => Err(Failure::reject("cannot send").because("<mailbox> is full")),
            _ => Ok(()),
        };
        async move {
            context.steps().run("<render>", async |_| Ok::<_, Failure>("PRIVATE".to_owned())).await?;
            result
        }
    };
    let backoff = Backoff { initial: Duration::from_millis(1), ..Backoff::default() };
    let worker =
        jobs.worker().policy(Policy::builder().backoff(backoff).build().unwrap()).handle(handler).unwrap();
    tokio::spawn(async move { worker.run(Default::default()).await });
    jobs.enqueue(Job::new("welcome", "")).await.unwrap();
    let router = fixture.router();
    wait_for_state(&router, "failed").await;
    (router, runs)
}

async fn wait_for_state(router: &Router, state: &str) -> Reply {
    let poll = async {
        loop {
            let page = open(router, PAGE).await;
            if page.text.contains(&format!(">{state}</span>")) {
                return page;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), poll).await.unwrap()
}

#[tokio::test]
async fn highlighted_button_runs_a_failed_message_once_after_any_other_action() {
    let scenario = async |detour: Option<&str>| {
        let (router, runs) = failed_job().await;
        let click = async |marker: &str| {
            let link = open(&router, PAGE).await.link_after(marker);
            assert_eq!(confirm(&router, &link, "").await.status, 303, "{link}");
        };
        if let Some(action) = detour {
            click(&format!(r#"id="{action}""#)).await;
        }
        if detour == Some("archive") {
            click("button primary").await;
        }
        click("button primary").await;
        let page = wait_for_state(&router, "completed").await;
        assert!(!page.text.contains("button primary"), "{detour:?}");
        let is_listed = async || open(&router, PAGE).await.text.contains("Redrives of this message");
        einmal_services::wait::until_async("the redrive's log", Duration::from_secs(60), is_listed).await;
        assert_eq!(runs.load(Ordering::SeqCst), 3, "{detour:?}");
    };
    tokio::join!(
        scenario(None),
        scenario(Some("force")),
        scenario(Some("forget")),
        scenario(Some("archive"))
    );
}

#[tokio::test]
async fn steps_are_shown_without_their_results() {
    let (router, _) = failed_job().await;
    let page = open(&router, PAGE).await;
    page.assert_shows(&["<render>done"]);
    assert!(!page.text.contains("PRIVATE"));
    open(&router, &page.link_after(r#"id="forget""#)).await.assert_shows(&[r#"will run again: "<render>""#]);
}

#[tokio::test]
async fn failed_message_shows_its_error_chain_and_earlier_attempts() {
    let (router, _) = failed_job().await;
    for path in [PAGE, "/letter?id=welcome"] {
        let page = open(&router, path).await;
        page.assert_shows(&["cannot sendCaused by: <mailbox> is full", "Attempt 1<connection> reset"]);
    }
}
