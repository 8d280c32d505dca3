//! TCP proxies between a store and PostgreSQL that cut connections, record traffic, or move to another server.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use einmal_services::postgres::Cluster;
use einmal_services::proxy::{Action, Direction, Hook, Proxy};
use einmal_services::{Service, Url};
use tokio_util::sync::CancellationToken;

/// A running proxy, and the PostgreSQL address that leads through it.
pub(crate) struct PostgresProxy {
    pub(crate) address: String,
    _tcp: Proxy,
}

/// Starts a proxy that forwards `marker` to the server, and then cuts the connection instead of forwarding the response.
pub(crate) async fn cut_after(address: &str, marker: &'static [u8]) -> PostgresProxy {
    start(address, move || {
        let has_sent_marker = AtomicBool::new(false);
        move |direction, bytes: &[u8]| match direction {
            Direction::ToClient if has_sent_marker.load(Ordering::Relaxed) => Action::Close,
            Direction::ToClient => Action::Forward,
            Direction::ToBroker => {
                let has_marker = bytes.windows(marker.len()).any(|window| window == marker);
                has_sent_marker.fetch_or(has_marker, Ordering::Relaxed);
                Action::Forward
            }
        }
    })
    .await
}

/// Starts a proxy that holds back each request that ends with `marker`, until the returned token is cancelled.
pub(crate) async fn holding(address: &str, marker: &'static [u8]) -> (PostgresProxy, CancellationToken) {
    struct Hold(&'static [u8], CancellationToken);

    impl Hook for Hold {
        async fn on_frame(&self, direction: Direction, frame: &mut Vec<u8>) -> Action {
            if direction == Direction::ToBroker && frame.ends_with(self.0) {
                self.1.cancelled().await;
            }
            Action::Forward
        }
    }

    let release = CancellationToken::new();
    let released = release.clone();
    (start_with_hook(address, move || Hold(marker, released.clone())).await, release)
}

/// Starts a proxy that cuts the connection at one in `one_in` requests and responses, except while `healed` is set.
pub(crate) async fn cut_at_random(address: &str, one_in: u32, healed: Arc<AtomicBool>) -> PostgresProxy {
    start(address, move || {
        let healed = Arc::clone(&healed);
        move |_, _: &[u8]| {
            let cuts = !healed.load(Ordering::Relaxed) && rand::random_range(0..one_in) == 0;
            if cuts { Action::Close } else { Action::Forward }
        }
    })
    .await
}

/// Starts a proxy that records all bytes that clients send.
pub(crate) async fn recording(address: &str) -> (PostgresProxy, Arc<Mutex<Vec<u8>>>) {
    let sent = Arc::<Mutex<Vec<u8>>>::default();
    let shared = Arc::clone(&sent);
    let new_filter = move || {
        let sent = Arc::clone(&shared);
        move |direction, bytes: &[u8]| {
            if direction == Direction::ToBroker {
                sent.lock().unwrap().extend(bytes);
            }
            Action::Forward
        }
    };
    (start(address, new_filter).await, sent)
}

/// An address that can be moved to another server, like a DNS name. Established connections stay where they are.
pub(crate) struct MovableAddress {
    pub(crate) address: String,
    tcp: Proxy,
}

impl MovableAddress {
    pub(crate) async fn new(cluster: &Cluster) -> Self {
        let tcp = Proxy::start(format!("127.0.0.1:{}", cluster.port())).await.unwrap();
        Self { address: Service::Postgres.address_at("127.0.0.1", tcp.address().port()), tcp }
    }

    pub(crate) fn move_to(&self, cluster: &Cluster) {
        self.tcp.set_upstream(format!("127.0.0.1:{}", cluster.port()));
    }
}

/// A [`Hook`] that passes the bytes of each read to a function.
struct Filter<F>(F);

impl<F: Fn(Direction, &[u8]) -> Action + Send + Sync + 'static> Hook for Filter<F> {
    async fn on_frame(&self, direction: Direction, frame: &mut Vec<u8>) -> Action {
        self.0(direction, frame)
    }
}

/// Starts a proxy for the server at `address`. It calls `new_filter` once for each connection.
async fn start<F>(address: &str, new_filter: impl Fn() -> F + Send + 'static) -> PostgresProxy
where
    F: Fn(Direction, &[u8]) -> Action + Send + Sync + 'static,
{
    start_with_hook(address, move || Filter(new_filter())).await
}

pub(super) async fn start_with_hook<H: Hook>(
    address: &str,
    new_hook: impl Fn() -> H + Send + 'static,
) -> PostgresProxy {
    let url = Url::parse(address).unwrap();
    let upstream = format!("{}:{}", url.host, url.port.unwrap_or(5432));
    let tcp = Proxy::start_with_hook(&upstream, move |_| new_hook()).await.unwrap();
    PostgresProxy { address: address.replace(&upstream, &tcp.address().to_string()), _tcp: tcp }
}
