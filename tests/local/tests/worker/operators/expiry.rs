//! Tests the redrive of expired messages.

use einmal::{Clock, OnExpired};

use super::*;

#[tokio::test]
async fn redrive_runs_an_expired_message_only_if_its_dead_letter_says_that_it_has_expired() {
    let policy = policy().on_expired(OnExpired::DeadLetter).build().unwrap();
    let mut fixture = Fixture::with_settings(|settings| settings.policy(policy));
    let expires_at = Some(fixture.clock.wall().after(60 * SECOND));
    fixture.push(delivery(0, "a").with_expires_at(expires_at)).await;
    assert_eq!(fixture.dead_letters().await[0].reason, "rejected");
    fixture.set_fixed(true);
    fixture.clock.advance(60 * SECOND);

    assert_eq!(fixture.redrive_all().await.counts.failed, 1);
    assert_eq!(
        (fixture.dead_letters().await[0].reason.as_str(), fixture.effects.lines().len()),
        ("parked", 0)
    );
    assert_eq!(fixture.redrive_all().await.counts.done, 1);
    assert_eq!(fixture.deliveries.lock().unwrap()[1].expires_at(), expires_at);
}
