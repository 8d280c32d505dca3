//! The manual's listing for a device with a local source.

use std::time::Duration;

use einmal_app::outbox::{Outbox, ProduceError, Producer};
use einmal_app::types::HttpDestination;
use einmal_app::{CancellationToken, Message, Policy, Scope, Service, Settings, SledStore};
use tokio::sync::mpsc::Receiver;

pub(crate) fn station(
    store: SledStore,
    url: &str,
    mut readings: Receiver<String>,
) -> anyhow::Result<Service<SledStore>> {
    let uplink = HttpDestination::post(url).header("content-type", "application/json").build()?;
    // An ID only makes a repeated `send` safe, so a short retention is enough.
    let policy = Policy::builder().retention(Duration::from_mins(10)).build()?;
    let settings = Settings::new(Scope::new("station")?).outbox(Outbox::new(["uplink"])).policy(policy);
    let producer = Producer::with_settings(store.clone(), settings)?;
    Ok(Service::builder(store).destination("uplink", uplink).task("readings", async move |stop| {
        while let Some(Some(reading)) = stop.run_until_cancelled(readings.recv()).await {
            send(&producer, Message::to("uplink").payload(reading), &stop).await?;
        }
        Ok(())
    }))
}

async fn send(producer: &Producer, message: Message, stop: &CancellationToken) -> Result<(), ProduceError> {
    let id = rand::random::<u128>().to_string();
    loop {
        match producer.send(&id, message.clone()).await {
            // A full store must not stop the service, whose relay frees the space.
            Err(error @ (ProduceError::Store(..) | ProduceError::InProgress(_))) if !stop.is_cancelled() => {
                eprintln!("{error}");
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            result => return result.map(drop),
        }
    }
}
