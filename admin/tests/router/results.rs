//! Tests that the page reports the true result of an action, once.

use einmal_testkit::{Fault, Method};

use crate::fixture::{Fixture, as_reader, confirm, follow, get, open, post, send};

const NOTICE: &str = r#"id="notice""#;

#[tokio::test]
async fn link_cannot_show_a_notice() {
    let router = Fixture::new().await.router();
    assert!(!open(&router, "/letters?did=delete&n=84").await.text.contains(NOTICE));
}

#[tokio::test(start_paused = true)]
async fn notice_is_shown_once_and_only_on_the_page_that_follows_its_action() {
    let router = Fixture::new().await.router();
    let paused = confirm(&router, "/pause?scope=orders", "").await;
    let (cookie, attributes) = paused.header("set-cookie").split_once(';').unwrap();
    assert!(attributes.contains("Max-Age=60; HttpOnly; SameSite=Strict"), "{attributes}");
    for other_tab in ["/overview?wait=1", "/audit"] {
        let page = send(&router, get(other_tab).header("cookie", cookie), "").await;
        assert!(!page.text.contains(NOTICE), "{other_tab}");
        assert_eq!(page.header("set-cookie"), "", "{other_tab}");
    }
    let page = follow(&router, &paused).await;
    assert!(page.text.contains(NOTICE));
    let (name, _) = cookie.split_once('=').unwrap();
    assert!(page.header("set-cookie").starts_with(&format!("{name}=; Max-Age=0")));
}

#[tokio::test]
async fn repeated_form_gets_the_first_result_and_changes_nothing() {
    for confirmation in [
        "/move?action=redrive",
        "/move?action=archive",
        "/decide?scope=orders&id=done&action=forget",
        "/pause?scope=orders",
    ] {
        let fixture = Fixture::new().await;
        let router = fixture.router();
        let (path, body) = open(&router, confirmation).await.confirm_request();
        let first = send(&router, post(&path), &body).await;
        let state = fixture.state().await;
        let second = send(&router, post(&path), &body).await;
        assert_eq!((first.status, second.status), (303, 303), "{confirmation}");
        assert_eq!(first.headers, second.headers, "{confirmation}");
        assert_eq!(send(&router, as_reader(post(&path)), &body).await.status, 403);
        assert_eq!(fixture.state().await, state, "{confirmation}");
    }
}

#[tokio::test]
async fn double_click_that_abandons_its_first_request_starts_one_redrive() {
    let fixture = Fixture::new().await;
    let router = fixture.router();
    let before = fixture.operator.redrives().await.unwrap().len();
    let (path, body) = open(&router, "/move?action=redrive").await.confirm_request();
    fixture.faults.at(Method::SettleMany, 1, Fault::HangBefore);
    tokio::select! {
        _ = send(&router, post(&path), &body) => panic!("the action should hang"),
        () = fixture.faults.wait_hanging(1) => {}
    }
    let release = async { fixture.faults.release() };
    let (second, ()) = tokio::join!(send(&router, post(&path), &body), release);
    follow(&router, &second).await.assert_shows(&["redrive of 2 dead letters"]);
    assert_eq!(fixture.operator.redrives().await.unwrap().len(), before + 1);
}

#[tokio::test]
async fn form_of_another_replica_is_accepted_and_can_be_sent_again_after_a_failure() {
    let fixture = Fixture::new().await;
    let (path, body) = open(&fixture.router(), "/move?action=archive").await.confirm_request();
    let replica = fixture.router();
    fixture.faults.down(true);
    assert_eq!(send(&replica, post(&path), &body).await.status, 503);
    fixture.faults.down(false);
    assert_eq!(send(&replica, post(&path), &body).await.status, 303);
    assert!(fixture.dead_letter_ids(false).await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn overview_begins_with_the_current_state_of_a_redrive() {
    let fixture = Fixture::new().await;
    let router = fixture.router();
    let started = confirm(&router, "/move?action=redrive", "").await;
    let reload = format!("/{}", started.header("location"));
    let page = open(&router, &reload).await;
    assert!(!page.text.contains(NOTICE));
    let (before_alerts, _) = page.text.split_once(r#"id="alerts""#).unwrap();
    assert!(before_alerts.contains("<progress"), "{}", page.text);

    for redrive in fixture.operator.redrives().await.unwrap() {
        confirm(&router, &format!("/stop?redrive={}", redrive.id), "").await;
    }
    let page = open(&router, &reload).await;
    assert!(!page.text.contains("<progress"), "{}", page.text);
    assert!(page.after("data-alert=").starts_with(r#""redrive""#), "{}", page.text);
}
