//! A device that writes its readings straight into the outbox, as the guide for edge devices shows.

mod listing;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use axum::http::{HeaderMap, StatusCode};
use einmal::DedupStore;
use einmal_app::store;
use einmal_services::wait::until_async;

use crate::common::{Running, TIMEOUT, until};

#[tokio::test]
async fn equal_readings_are_uploaded_after_an_outage_and_a_restart() {
    // The readings by their keys. It is `None` while the server is down.
    let received = Arc::new(Mutex::new(None::<BTreeMap<String, String>>));
    let state = Arc::clone(&received);
    let receive = async move |headers: HeaderMap, body: String| {
        let key = headers["idempotency-key"].to_str().unwrap().to_owned();
        let stored = state.lock().unwrap().as_mut().map(|received| received.insert(key, body));
        stored.map_or(StatusCode::INTERNAL_SERVER_ERROR, |_| StatusCode::CREATED)
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    tokio::spawn(
        axum::serve(listener, axum::Router::new().route("/", axum::routing::post(receive))).into_future(),
    );

    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    for is_down in [true, false] {
        *received.lock().unwrap() = (!is_down).then(BTreeMap::new);
        let (store, (port, readings)) = (store::sled(&folder).await.unwrap(), tokio::sync::mpsc::channel(1));
        let running = Running::start(listing::station(store.clone(), &url, readings).unwrap());
        for _ in 0..5 {
            port.send("21.5".to_owned()).await.unwrap();
        }
        if is_down {
            let waiting =
                async || store.queue().unwrap().look().await.unwrap().iter().any(|queue| queue.waiting == 5);
            until_async("the stored readings", TIMEOUT, waiting).await;
        } else {
            until("the uploads", || received.lock().unwrap().as_ref().unwrap().len() == 10).await;
        }
        running.stop().await.unwrap();
        store.close().await.unwrap();
    }
    assert!(received.lock().unwrap().take().unwrap().into_values().eq(["21.5"; 10]));
}
