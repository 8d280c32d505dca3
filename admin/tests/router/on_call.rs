//! Tests that the pages say what is true to someone on call, and always offer a way to continue.

use std::time::Duration;

use einmal::jobs::{Job, Jobs};

use crate::fixture::{Fixture, confirm, open};

const DAY: Duration = Duration::from_secs(86_400);

/// Returns a fixture whose queue `jobs:invoices` has this job, and no worker.
async fn with_job(job: Job) -> Fixture {
    let fixture = Fixture::new().await;
    Jobs::builder(fixture.store.clone(), "invoices").build().unwrap().enqueue(job).await.unwrap();
    fixture
}

#[tokio::test]
async fn audit_log_names_the_action_and_labels_the_previous_state() {
    let router = Fixture::new().await.router();
    confirm(&router, "/decide?scope=orders&id=done&action=force", "").await;
    confirm(&router, "/decide?scope=orders&id=done&action=fail", "").await;
    open(&router, "/audit").await.assert_shows(&[
        "let the message run again; previous state: completed",
        "mark the message as failed; previous state: waiting to run",
    ]);
}

#[tokio::test]
async fn cancelled_job_is_shown_as_cancelled() {
    let router = with_job(Job::new("later", "").after(DAY)).await.router();
    confirm(&router, "/cancel?queue=jobs:invoices&entry=later", "").await;
    for (path, start) in
        [("/message?scope=jobs:invoices&id=later", "<h1>"), ("/keys?state=failed", "<tbody>")]
    {
        let page = open(&router, path).await;
        let html = page.after(start);
        assert!(html.contains(">cancelled</span>"), "{html}");
        assert!(!html.contains(">failed</span>") && !html.contains("Rejected"), "{html}");
    }
}

#[tokio::test(start_paused = true)]
async fn run_now_in_a_paused_queue_says_that_nothing_runs() {
    let router = with_job(Job::new("later", "").after(DAY)).await.router();
    for (action, is_paused) in [("pause", true), ("resume", false)] {
        let path = format!("/{action}?scope=jobs:invoices");
        assert_eq!(confirm(&router, &path, "").await.status, 303);
        for path in ["/run-now?queue=jobs:invoices&entry=later", "/queue?queue=jobs:invoices"] {
            let text = open(&router, path).await.visible();
            assert_eq!(text.contains("Nothing in this queue runs"), is_paused, "{text}");
        }
    }
}
