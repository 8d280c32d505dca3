//! In some runs, a record has several events, and only their format knows their IDs and ordering keys.

use async_trait::async_trait;
use einmal::format::{Decoded, Event, Format};
use einmal::{Delivery, NotNow, Undecoded};
use tokio::time::sleep;

use crate::FAULT_PHASE;
use crate::process::App;

#[async_trait]
impl Format for App {
    async fn decode(&self, delivery: &Delivery) -> Result<Decoded, Undecoded> {
        let world = &self.world;
        let ids: Vec<usize> = serde_json::from_slice(delivery.payload().unwrap()).unwrap();
        if ids.is_empty() {
            return Ok(Decoded::Skip);
        }
        // The other records have a cached schema.
        if world.outages().decoder_fails > 0 && ids[0].is_multiple_of(3) {
            sleep(world.millis(0..if world.chance(20) { 60_000 } else { 10 })).await;
            return Err(Undecoded::NotNow(NotNow::new("the registry is unavailable")));
        }
        if world.now() < FAULT_PHASE && world.chance(10) {
            sleep(world.millis(0..1500)).await;
        }
        let event = |id: usize| {
            let event = Event::new(id.to_string()).with_id(format!("m{id}"));
            world.broker.lock().unwrap().key(id).into_iter().fold(event, Event::with_ordering_key)
        };
        Ok(Decoded::Many(ids.into_iter().map(event).collect()))
    }
}
