//! Scenarios for the health issues and findings that are not specific to one broker.

use einmal::{SledConfig, SledStore};
use einmal_services::wait::until_async;

use super::deployment::Deployment;
use super::deployment::Handling::{self, Fail, Reject, Succeed};
use crate::common::TIMEOUT;

pub(super) async fn failing_message_is_reported_until_it_succeeds(shop: &mut Deployment) {
    shop.send(Fail, "1", "apple").await;
    shop.pass(40).await;
    assert!(shop.health().await.contains("einmal queue retries"));
    shop.set(Succeed);
    shop.pass(120).await;
    assert_eq!(shop.effects(), ["apple"]);
    assert!(!shop.health().await.contains("einmal queue retries"));
}

async fn assert_unusable(shop: &mut Deployment, id_at: &'static str, handling: Handling) {
    shop.id_at = id_at;
    shop.deploy().await;
    for number in (0..10).map(|number| number.to_string()) {
        shop.send(handling, &number, &number).await;
    }
    shop.pass(10).await;
    assert!(shop.health().await.contains("skipped or rejected"));
}

pub(super) async fn rejections_are_reported(shop: &mut Deployment) {
    assert_unusable(shop, "/id", Reject).await;
}

pub(super) async fn missing_ids_are_reported(shop: &mut Deployment) {
    assert_unusable(shop, "/missing", Succeed).await;
}

pub(super) async fn conflicts_are_reported(shop: &mut Deployment) {
    assert_unusable(shop, "/shop", Succeed).await;
}

pub(super) async fn renamed_consumer_is_reported(shop: &mut Deployment) {
    // Only a durable store records origins.
    let folder = tempfile::tempdir().unwrap();
    shop.set_store(SledStore::open(SledConfig::new(folder.path()).unwrap()).await.unwrap());
    for (name, findings) in [("orders", 0), ("billing", 1)] {
        shop.name = name;
        shop.deploy().await;
        shop.send(Succeed, "1", "apple").await;
        let is_recorded = async || shop.operator.recent_scopes().await.unwrap().contains(&shop.scope());
        until_async("the origin", TIMEOUT, is_recorded).await;
        assert_eq!(shop.operator.check_shared_origins().await.unwrap().len(), findings);
    }
    shop.stop().await;
}
