//! Tests of deliveries through an HTTP proxy.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::*;

/// Starts a proxy that responds with `status`, and connects every tunnel to `mock`. Returns its address and requests.
async fn start_proxy(mock: &Mock, status: u16) -> (SocketAddr, watch::Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, target) = (listener.local_addr().unwrap(), mock.address);
    let (record, requests) = watch::channel(String::new());
    tokio::spawn(async move {
        let (mut client, mut head) = (listener.accept().await.unwrap().0, String::new());
        while !head.ends_with("\r\n\r\n") {
            head.push(client.read_u8().await.unwrap().into());
        }
        record.send_replace(head);
        client.write_all(format!("HTTP/1.1 {status} private\r\nVia: test\r\n\r\n").as_bytes()).await.unwrap();
        let mut server = TcpStream::connect(target).await.unwrap();
        let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
    });
    (address, requests)
}

#[tokio::test]
async fn proxy_gets_the_host_and_its_credentials_and_its_refusal_counts_no_attempt() {
    let mock = Mock::new().await;
    let host = format!("localhost:{}", mock.address.port());
    for (scheme, status, class) in [("http://", 200, None), ("", 407, Some(ErrorClass::Down))] {
        let (address, requests) = start_proxy(&mock, status).await;
        let builder = WebhookDestination::to(Endpoint::new(format!("http://{host}"), [SECRET]).unwrap());
        let destination = builder.proxy(format!("{scheme}ann:private@{address}\n")).build().unwrap();
        assert_eq!(error_class(&destination, message_with("200")).await, class);
        let login = "Proxy-Authorization: Basic YW5uOnByaXZhdGU=";
        assert_eq!(*requests.borrow(), format!("CONNECT {host} HTTP/1.1\r\nHost: {host}\r\n{login}\r\n\r\n"));
    }
    assert_eq!(mock.requests(), 1);
}

#[tokio::test]
async fn proxy_gets_only_an_address_that_the_guard_has_allowed() {
    let mock = https_mock().await;
    let (ip, port) = (mock.address.ip(), mock.address.port());
    let public = AddressGuard::default().resolver(move |_| async move { Ok(vec![ip]) });
    for (guard, is_allowed) in [(public.clone(), false), (public.allow("127.0.0.1").unwrap(), true)] {
        let (address, requests) = start_proxy(&mock, 200).await;
        let endpoint = Endpoint::new(format!("https://hooks.test:{port}"), [SECRET]).unwrap();
        let builder =
            WebhookDestination::to(endpoint).guard(guard).tls(Tls::default().trust_only(CERTIFICATE));
        let destination = builder.proxy(address.to_string()).build().unwrap();
        assert_eq!(deliver(&destination, message_with("200")).await.is_ok(), is_allowed);
        let target = requests.borrow().split(' ').nth(1).map(str::to_owned);
        assert_eq!(target, is_allowed.then(|| mock.address.to_string()));
    }
}
