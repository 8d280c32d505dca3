//! Each button does what its question said, or nothing.

use einmal::operator::RedriveState;
use einmal::store::State;

use crate::world::{NAME, World, confirm, get, key, post, send};

#[tokio::test]
async fn each_question_names_the_store_and_takes_a_reason() {
    let world = World::new().await;
    for question in world.questions().await {
        let page = send(&world.router(), get(&question), "").await.text;
        let (_, form) = page.split_once("In the store").unwrap();
        assert!(form.contains(NAME) && form.contains(r#"name="why""#), "{question}");
    }
}

#[tokio::test]
async fn letters_go_into_the_archive_out_of_it_and_away() {
    let world = World::new().await;
    let router = world.router();
    assert_eq!(
        confirm(&router, "/move?action=archive", "").await.header("location"),
        "letters?n=2&did=archive"
    );
    confirm(&router, "/move?action=unarchive&archived=1&id=b", "").await;
    confirm(&router, "/move?action=delete&archived=1&reason=parked", "").await;
    assert_eq!([world.ids(false).await, world.ids(true).await], [["b"], ["a"]]);
    assert_eq!(send(&router, get("/move?action=delete"), "").await.status, 400);

    let entry = world.operator.audit(1).await.unwrap().pop().unwrap();
    assert_eq!([entry.action, entry.actor.who, entry.actor.why], ["delete", "token", "it is fixed"]);
}

#[tokio::test]
async fn a_redrive_is_begun_and_stopped() {
    let world = World::new().await;
    let router = world.router();
    assert_eq!(confirm(&router, "/move?action=redrive", "&rate=0").await.status, 400);
    assert_eq!(confirm(&router, "/move?action=redrive", "&rate=7").await.status, 303);
    let find =
        async || world.operator.redrives().await.unwrap().into_iter().find(|one| one.total == 2).unwrap();
    confirm(&router, &format!("/stop?redrive={}", find().await.id), "").await;
    assert_eq!(find().await.state, RedriveState::Stopped);
}

#[tokio::test]
async fn a_letter_without_an_id_goes_back_under_one() {
    let world = World::new().await;
    let router = world.router();
    world.bury("nameless", "bad_id", &[]).await;
    assert!(send(&router, get("/letter?letter=nameless"), "").await.text.contains(r#"name="as_id""#));
    let path = "/move?action=redrive&letter=nameless";
    assert!(confirm(&router, path, "").await.header("location").contains("n=0&resent=0&left=1"));
    let under_id = confirm(&router, &format!("{path}&as_id=new"), "").await;
    assert!(under_id.header("location").contains("n=1&resent=0&left=0"));
}

#[tokio::test]
async fn letters_that_come_after_the_question_stay() {
    let world = World::new().await;
    let router = world.router();
    let (path, body) = send(&router, get("/move?action=archive"), "").await.yes();
    world
        .bury("late", "attempts", &[("einmal-last-at", &(world.operator.now().as_micros() + 1).to_string())])
        .await;
    assert_eq!(send(&router, post(&path), &body).await.status, 303);
    assert_eq!(world.ids(false).await, ["late"]);
}

#[tokio::test]
async fn a_selection_that_has_changed_is_asked_about_again() {
    let world = World::new().await;
    let router = world.router();
    let (path, body) = send(&router, get("/move?action=archive"), "").await.yes();
    world.bury("collected", "attempts", &[]).await;
    let before = world.state().await;
    assert_ne!(send(&router, post(&path), "why=no+digest").await.status, 303);
    let again = send(&router, post(&path), &body).await;
    assert_eq!((again.status, world.state().await), (409, before));
    assert!(
        ["Nothing was done", "Archive 3 letters", "it is fixed"]
            .iter()
            .all(|words| again.text.contains(words))
    );

    let (path, body) = again.yes();
    assert_eq!(send(&router, post(&path), &body).await.status, 303);
    assert!(world.ids(false).await.is_empty());
}

#[tokio::test]
async fn keys_are_decided_unless_they_are_held() {
    let world = World::new().await;
    let router = world.router();
    for (action, status, state) in [
        ("release", 409, Some(State::Completed)),
        ("force", 303, Some(State::Released)),
        ("release", 303, Some(State::Released)),
        ("forget", 303, None),
    ] {
        let reply = confirm(&router, &format!("/decide?scope=orders&id=done&action={action}"), "").await;
        let now = world.operator.key(&key("done")).await.unwrap().map(|key| key.state);
        assert_eq!((reply.status, now), (status, state), "{action}");
    }
    world.complete("done").await;
    confirm(&router, "/decide?scope=orders&id=done&action=force", "&within=5m").await;
    confirm(&router, "/decide?scope=orders&id=done&action=fail", "").await;
    assert_eq!(world.operator.key(&key("done")).await.unwrap().unwrap().state, State::Owed);

    let _held = world.claim("held").await;
    let refused = confirm(&router, "/decide?scope=orders&id=held&action=forget", "").await;
    assert!(refused.status == 409 && refused.text.contains("it is claimed"));
}

#[tokio::test]
async fn a_key_that_was_done_since_the_question_is_not_forgotten() {
    let world = World::new().await;
    let router = world.router();
    confirm(&router, "/decide?scope=orders&id=done&action=force", "").await;
    let (path, body) = send(&router, get("/decide?scope=orders&id=done&action=forget"), "").await.yes();
    world.complete("done").await;
    let before = world.state().await;
    assert_eq!((send(&router, post(&path), &body).await.status, world.state().await), (409, before));
}
