//! Settings and stores take effect however they are passed, and a setting without effect is reported.

use std::sync::Arc;

use einmal_app::{Service, store};
use einmal_testkit::FaultyStore;

use crate::common::Collect;

#[tokio::test]
async fn wrapped_store_is_closed() {
    let directory = tempfile::tempdir().unwrap();
    let wrapped = Arc::new(FaultyStore::new(store::sled(directory.path()).await.unwrap()));
    Service::new(Arc::clone(&wrapped))
        .destination("out", Collect::default())
        .run_until(async {})
        .await
        .unwrap();
    store::sled(directory.path()).await.unwrap();
}
