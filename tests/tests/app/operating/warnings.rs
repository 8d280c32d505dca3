//! Scenarios for the health issues and findings that are not specific to one broker.

use super::application::Handling::{self, Reject, Succeed};
use super::deployment::{Deployment, MINUTE};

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
    for (name, findings) in [("orders", 0), ("billing", 1)] {
        shop.name = name;
        shop.deploy().await;
        shop.send(Succeed, "1", "apple").await;
        let is_recorded = async || shop.operator.recent_scopes().await.unwrap().contains(&shop.scope());
        shop.within(MINUTE, "the origin", is_recorded).await;
        assert_eq!(shop.operator.check_shared_origins().await.unwrap().len(), findings);
    }
}
