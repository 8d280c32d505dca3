//! Tests that snoozing messages delay neither their own redrive nor the next one.

use einmal::Clock;
use einmal::operator::RedriveState;

use super::*;

async fn wait_for_counts(fixture: &Fixture, id: &str, expected: [u32; 7]) {
    let reached = async {
        while counts(&fixture.redrive_status(id).await) != expected {
            fixture.clock.sleep(SECOND).await;
        }
    };
    drive(&fixture.clock, reached).await;
}

#[tokio::test]
async fn snoozing_messages_delay_neither_their_redrive_nor_the_next() {
    let mut fixture = Fixture::new();
    fixture.deliver(["snoozes-1", "snoozes-2"]).await;
    fixture.deliver(ids(18)).await;
    let selection = fixture.select_all().await;
    fixture.deliver(["next"]).await;
    fixture.set_fixed(true);
    let first = fixture.start_redrive(&selection, RedriveOptions::default()).await;
    wait_for_counts(&fixture, &first, [18, 0, 0, 0, 0, 2, 0]).await;
    advance_time(&fixture.clock, 15 * SECOND).await;
    let state = fixture.redrive_status(&first).await.state;
    assert_eq!(state, RedriveState::Running, "it waits for outcomes while no other redrive waits");

    let next = Filter { ids: vec!["next".into()], ..Filter::default() };
    let next = fixture.operator.select(&next).await.unwrap();
    let second = fixture.start_redrive(&next, RedriveOptions::default()).await;
    assert_eq!(counts(&fixture.wait_for_end(&second).await), [1, 0, 0, 0, 0, 0, 0]);
    let first = fixture.redrive_status(&first).await;
    assert_eq!((first.state, counts(&first)), (RedriveState::Done, [18, 0, 0, 0, 0, 2, 0]));

    // The snoozing messages are still in their queue, so a failure makes new dead letters.
    assert!(fixture.dead_letters().await.is_empty());
    fixture.set_fixed(false);
    let dead_lettered = async {
        while fixture.dead_letters().await.len() < 2 {
            fixture.clock.sleep(SECOND).await;
        }
    };
    drive(&fixture.clock, dead_lettered).await;
}

#[tokio::test]
async fn redrive_continues_behind_more_snoozing_messages_than_it_has_slots() {
    let mut fixture = Fixture::new();
    fixture.deliver(ids(23)).await;
    fixture.deliver((0..130).map(|number| format!("snoozes-{number}"))).await;
    fixture.deliver(["last"]).await;
    fixture.set_fixed(true);
    let id = fixture.start_redrive(&fixture.select_all().await, RedriveOptions::default()).await;
    wait_for_counts(&fixture, &id, [24, 0, 0, 0, 0, 130, 0]).await;
}

#[tokio::test]
async fn redrive_without_a_success_starts_no_more_messages_than_it_has_slots() {
    let mut fixture = Fixture::new();
    fixture.deliver((0..140).map(|number| format!("snoozes-{number}"))).await;
    fixture.set_fixed(true);
    let id = fixture.start_redrive(&fixture.select_all().await, RedriveOptions::default()).await;
    wait_for_counts(&fixture, &id, [0, 0, 0, 0, 0, 128, 12]).await;
    advance_time(&fixture.clock, 30 * SECOND).await;
    assert_eq!(counts(&fixture.redrive_status(&id).await), [0, 0, 0, 0, 0, 128, 12]);
}
