//! Tests the redrive of expired messages.

use einmal::Clock;
use einmal::operator::Redrivability;

use super::*;

#[tokio::test]
async fn redrive_skips_expired_messages_unless_it_includes_them() {
    let mut fixture = Fixture::new();
    let now = fixture.clock.wall();
    let messages = [("on-arrival", 0), ("since", 60), ("valid", 3600)];
    for (offset, (id, ttl)) in (0..).zip(messages) {
        fixture.push(delivery(offset, id).with_expires_at(Some(now.after(ttl * SECOND)))).await;
    }
    fixture.set_fixed(true);
    fixture.clock.advance(60 * SECOND);
    let including = RedriveOptions { include_expired: true, ..RedriveOptions::default() };
    for (options, expected) in [(&RedriveOptions::default(), [1, 2]), (&including, [3, 0])] {
        let preview = fixture.operator.preview(&fixture.select_all().await, options).await.unwrap();
        assert_eq!([preview.run, preview.expired], expected);
    }

    assert_eq!(counts(&fixture.redrive_all().await), [1, 0, 0, 2, 0, 0, 0]);
    assert_eq!(fixture.effects.lines(), ["valid"]);
    for dead_letter in fixture.dead_letters().await {
        assert_eq!(fixture.operator.redrivability(&dead_letter).await.unwrap(), Redrivability::Expired);
    }

    let id = fixture.start_redrive(&fixture.select_all().await, including).await;
    assert_eq!(counts(&fixture.wait_for_end(&id).await), [2, 0, 0, 0, 0, 0, 0]);
    fixture.assert_effects(&messages.map(|(id, _)| id.to_owned()));
}
