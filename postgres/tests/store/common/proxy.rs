//! A network that fails at the worst moment.

use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::sync::{Arc, Mutex};

use einmal_services::postgres::Cluster;
use einmal_services::{Service, Url};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// The address of a proxy of the server at `address`. It lets `last` through to the server, cuts the connection on the
/// client's side, and gives the server time to do what it was told.
pub(crate) async fn cut_after(address: &str, last: &'static [u8]) -> String {
    between(address, move |client, server| pass(client, server, last)).await
}

/// One that cuts each connection after some calls and answers: before a call has reached the server, or after it has, or
/// after its answer has come. As often as once in `max` of these, until it is `healed`.
pub(crate) async fn cut_at_random(address: &str, max: u32, healed: Arc<AtomicBool>) -> String {
    between(address, move |client, server| pass_some(client, server, max, Arc::clone(&healed))).await
}

/// One that keeps all that clients say.
pub(crate) async fn listening(address: &str) -> (String, Arc<Mutex<Vec<u8>>>) {
    let said = Arc::<Mutex<Vec<u8>>>::default();
    let kept = Arc::clone(&said);
    let pass = move |mut client: TcpStream, mut server: TcpStream| {
        let kept = Arc::clone(&kept);
        async move {
            let ((mut asks, mut hears), (mut responses, mut is_asked)) = (client.split(), server.split());
            let keep = async {
                let mut asked = vec![0; 1 << 16];
                while let Ok(len @ 1..) = asks.read(&mut asked).await {
                    kept.lock().unwrap().extend(&asked[..len]);
                    is_asked.write_all(&asked[..len]).await.unwrap();
                }
            };
            tokio::select! {
                () = keep => {}
                _ = tokio::io::copy(&mut responses, &mut hears) => {}
            }
        }
    };
    (between(address, pass).await, said)
}

/// An address that can be moved to another server, like a DNS name. Established connections stay where they are.
pub(crate) struct MovableAddress {
    pub(crate) address: String,
    port: Arc<AtomicU16>,
}

impl MovableAddress {
    pub(crate) async fn new(cluster: &Cluster) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = Service::Postgres.address_at("127.0.0.1", listener.local_addr().unwrap().port());
        let port = Arc::new(AtomicU16::new(cluster.port()));
        let target = Arc::clone(&port);
        tokio::spawn(async move {
            while let Ok((mut client, _)) = listener.accept().await {
                let port = target.load(Ordering::SeqCst);
                tokio::spawn(async move {
                    let mut server = TcpStream::connect(("127.0.0.1", port)).await?;
                    client.set_nodelay(true).and(server.set_nodelay(true))?;
                    tokio::io::copy_bidirectional(&mut client, &mut server).await
                });
            }
        });
        Self { address, port }
    }

    pub(crate) fn move_to(&self, cluster: &Cluster) {
        self.port.store(cluster.port(), Ordering::SeqCst);
    }
}

async fn between<F: Future<Output = ()> + Send + 'static>(
    address: &str,
    pass: impl Fn(TcpStream, TcpStream) -> F + Send + 'static,
) -> String {
    let url = Url::parse(address).unwrap();
    let server = (url.host.clone(), url.port.unwrap_or(5432));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let server = TcpStream::connect(server.clone()).await.unwrap();
            tokio::spawn(pass(client, server));
        }
    });
    address.replace(&format!("{}:{}", url.host, url.port.unwrap_or(5432)), &format!("127.0.0.1:{port}"))
}

async fn pass(mut client: TcpStream, mut server: TcpStream, last: &[u8]) {
    let (mut asked, mut answered) = (vec![0; 1 << 16], vec![0; 1 << 16]);
    loop {
        tokio::select! {
            read = client.read(&mut asked) => {
                let Ok(len @ 1..) = read else { return };
                server.write_all(&asked[..len]).await.unwrap();
                if asked[..len].windows(last.len()).any(|expected| expected == last) {
                    drop(client);
                    let _ = server.read(&mut answered).await;
                    return;
                }
            }
            read = server.read(&mut answered) => {
                let Ok(len @ 1..) = read else { return };
                if client.write_all(&answered[..len]).await.is_err() {
                    return;
                }
            }
        }
    }
}

async fn pass_some(mut client: TcpStream, mut server: TcpStream, max: u32, healed: Arc<AtomicBool>) {
    let (mut asked, mut answered) = (vec![0; 1 << 16], vec![0; 1 << 16]);
    let cut = || !healed.load(Ordering::Relaxed) && rand::random_range(0..max) == 0;
    loop {
        tokio::select! {
            read = client.read(&mut asked) => {
                let Ok(len @ 1..) = read else { return };
                if cut() || server.write_all(&asked[..len]).await.is_err() {
                    return;
                }
            }
            read = server.read(&mut answered) => {
                let Ok(len @ 1..) = read else { return };
                if cut() || client.write_all(&answered[..len]).await.is_err() {
                    return;
                }
            }
        }
    }
}
