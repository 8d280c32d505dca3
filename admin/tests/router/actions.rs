//! Tests that each action does exactly what its confirmation page described, or nothing.

use einmal::DedupStore;
use einmal::operator::RedriveState;
use einmal::store::State;
use einmal::store::queue::{ListKind, QueueName};

use crate::fixture::{Fixture, NAME, confirm, follow, get, key, open, post, send};

#[tokio::test]
async fn every_confirmation_names_the_store_and_has_a_reason_field() {
    let fixture = Fixture::new().await;
    for confirmation in fixture.confirmation_paths().await {
        let page = send(&fixture.router(), get(&confirmation), "").await.text;
        let (_, form) = page.split_once("In the store").unwrap();
        assert!(form.contains(NAME) && form.contains(r#"name="why""#), "{confirmation}");
    }
}

#[tokio::test]
async fn dead_letters_can_be_archived_unarchived_and_deleted() {
    let fixture = Fixture::new().await;
    let router = fixture.router();
    let archived = confirm(&router, "/move?action=archive", "").await;
    assert_eq!(archived.header("location"), "letters");
    follow(&router, &archived).await.assert_shows(&["Archived: 2 dead letters."]);
    confirm(&router, "/move?action=unarchive&archived=1&id=b", "").await;
    confirm(&router, "/move?action=delete&archived=1&reason=parked", "").await;
    assert_eq!([fixture.dead_letter_ids(false).await, fixture.dead_letter_ids(true).await], [["b"], ["a"]]);
    assert_eq!(send(&router, get("/move?action=delete"), "").await.status, 400);

    let entry = fixture.operator.audit(1).await.unwrap().pop().unwrap();
    assert_eq!([entry.action, entry.actor.who, entry.actor.why], ["delete", "token", "it is fixed"]);
}

#[tokio::test]
async fn redrive_can_be_started_and_stopped() {
    let fixture = Fixture::new().await;
    let router = fixture.router();
    assert_eq!(confirm(&router, "/move?action=redrive", "&rate=0").await.status, 400);
    assert_eq!(confirm(&router, "/move?action=redrive", "&rate=7").await.status, 303);
    let find =
        async || fixture.operator.redrives().await.unwrap().into_iter().find(|one| one.total == 2).unwrap();
    confirm(&router, &format!("/stop?redrive={}", find().await.id), "").await;
    assert_eq!(find().await.state, RedriveState::Stopped);
}

#[tokio::test]
async fn dead_letter_without_id_is_redriven_with_or_without_a_given_id() {
    let fixture = Fixture::new().await;
    let router = fixture.router();
    fixture.add_dead_letter("nameless", "bad_id", &[]).await;
    assert!(send(&router, get("/letter?letter=nameless"), "").await.text.contains(r#"name="as_id""#));
    let path = "/move?action=redrive&letter=nameless";
    assert!(confirm(&router, path, "").await.header("set-cookie").contains("n=1&resent=0&left=0"));
    assert!(send(&router, get("/letters?reason=bad_id"), "").await.text.contains("redrive-group"));
    let under_id = confirm(&router, &format!("{path}&as_id=new"), "").await;
    assert!(under_id.header("set-cookie").contains("n=1&resent=0&left=0"));
}

#[tokio::test]
async fn dead_letters_newer_than_the_confirmation_are_not_affected() {
    let fixture = Fixture::new().await;
    let router = fixture.router();
    let (path, body) = send(&router, get("/move?action=archive"), "").await.confirm_request();
    fixture
        .add_dead_letter(
            "late",
            "attempts",
            &[("einmal-last-at", &(fixture.operator.now().as_micros() + 1).to_string())],
        )
        .await;
    assert_eq!(send(&router, post(&path), &body).await.status, 303);
    assert_eq!(fixture.dead_letter_ids(false).await, ["late"]);
}

#[tokio::test]
async fn changed_selection_requires_a_new_confirmation() {
    let fixture = Fixture::new().await;
    let router = fixture.router();
    let (path, body) = send(&router, get("/move?action=archive"), "").await.confirm_request();
    fixture.add_dead_letter("collected", "attempts", &[]).await;
    let before = fixture.state().await;
    assert_ne!(send(&router, post(&path), "why=no+digest").await.status, 303);
    let again = send(&router, post(&path), &body).await;
    assert_eq!((again.status, fixture.state().await), (409, before));
    assert!(
        ["Nothing was done", "Archive 3 dead letters", "it is fixed"]
            .iter()
            .all(|text| again.text.contains(text))
    );

    let (path, body) = again.confirm_request();
    assert_eq!(send(&router, post(&path), &body).await.status, 303);
    assert!(fixture.dead_letter_ids(false).await.is_empty());
}

#[tokio::test]
async fn key_actions_apply_unless_the_key_is_claimed() {
    let fixture = Fixture::new().await;
    let router = fixture.router();
    for (action, status, state) in [
        ("release", 409, Some(State::Completed)),
        ("force", 303, Some(State::Released)),
        ("release", 303, Some(State::Released)),
        ("forget", 303, None),
    ] {
        let reply = confirm(&router, &format!("/decide?scope=orders&id=done&action={action}"), "").await;
        let now = fixture.operator.key(&key("done")).await.unwrap().map(|key| key.state);
        assert_eq!((reply.status, now), (status, state), "{action}");
    }
    fixture.complete("done").await;
    confirm(&router, "/decide?scope=orders&id=done&action=force", "&within=5m").await;
    confirm(&router, "/decide?scope=orders&id=done&action=fail", "").await;
    assert_eq!(fixture.operator.key(&key("done")).await.unwrap().unwrap().state, State::Owed);

    let _held = fixture.claim("held").await;
    let refused = confirm(&router, "/decide?scope=orders&id=held&action=forget", "").await;
    assert!(refused.status == 409 && refused.text.contains("is claimed"));
}

#[tokio::test]
async fn key_completed_after_the_confirmation_is_not_forgotten() {
    let fixture = Fixture::new().await;
    let router = fixture.router();
    confirm(&router, "/decide?scope=orders&id=done&action=force", "").await;
    let (path, body) =
        send(&router, get("/decide?scope=orders&id=done&action=forget"), "").await.confirm_request();
    fixture.complete("done").await;
    let before = fixture.state().await;
    assert_eq!((send(&router, post(&path), &body).await.status, fixture.state().await), (409, before));
}

#[tokio::test]
async fn redrive_offers_to_include_expired_messages() {
    for (fields, is_included) in [("", false), ("&include_expired=1", true)] {
        let fixture = Fixture::new().await;
        fixture.add_dead_letter("valve", "rejected", &[("einmal-expires-at", "1")]).await;
        let router = fixture.router();
        let path = "/move?action=redrive&id=valve";
        let page = open(&router, path).await;
        page.assert_shows(&["the message has expired", "Also run the messages that have expired"]);
        assert_eq!(confirm(&router, path, fields).await.status, 303);
        let queue = fixture.operator.redrives().await.unwrap().remove(0).queue;
        let queue = QueueName::new(format!("einmal:redrives:{queue}")).unwrap();
        let plans = fixture.store.queue().unwrap().list(&queue, ListKind::Waiting, None, 9).await.unwrap();
        let includes = |body: &[u8]| String::from_utf8_lossy(body).contains(r#""include_expired":true"#);
        assert_eq!(plans.entries.iter().any(|plan| includes(&plan.body)), is_included);
    }
}
