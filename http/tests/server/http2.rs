//! Tests the layer without axum, as a plain tower service under hyper with HTTP/2.

use std::convert::Infallible;

use crate::common::*;
use einmal_http::Body;
use einmal_testkit::ManualClock;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::service::TowerToHyperService;
use tokio::net::{TcpListener, TcpStream};
use tower_layer::Layer;

#[tokio::test]
async fn http2_stream_reset_does_not_cancel_the_handler() {
    let (clock, work) = (ManualClock::new(), GatedHandler::default());
    let handler = {
        let work = work.clone();
        tower::service_fn(move |request: Request<Body<Incoming>>| {
            let work = work.clone();
            async move {
                let body = request.into_body().collect().await.unwrap().to_bytes();
                let text = format!("effect {}, {}", work.run().await, body.len());
                Ok::<_, Infallible>(Response::new(Full::new(bytes::Bytes::from(text))))
            }
        })
    };
    let service = TowerToHyperService::new(layer(&clock, &store(&clock)).build().unwrap().layer(handler));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let server = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let (stream, _) = listener.accept().await.unwrap();
        let http2 = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        http2.serve_connection(TokioIo::new(stream), service).await.unwrap();
    });

    let stream = TokioIo::new(TcpStream::connect(server).await.unwrap());
    let (mut client, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), stream).await.unwrap();
    tokio::spawn(connection);
    let request = || {
        let request = Request::post(format!("http://{server}/pay")).header("idempotency-key", "k1");
        request.body(Full::new(bytes::Bytes::from_static(b"100"))).unwrap()
    };
    let first = tokio::spawn(client.send_request(request()));
    work.wait_started(1).await;
    first.abort();
    assert!(first.await.unwrap_err().is_cancelled());
    assert_eq!(Reply::collect(client.send_request(request()).await.unwrap()).await.code(), "in-progress");
    work.release(10);
    let retry =
        retry_while_in_progress(async || Reply::collect(client.send_request(request()).await.unwrap()).await)
            .await;
    assert_eq!((&retry.body[..], retry.is_replayed(), work.effects()), (&b"effect 1, 3"[..], true, 1));
}
