//! Checks the layer: a key is the same with and without quotes, and a changed body never gets the stored response.

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::task::{Context, Poll};

use bytes::Bytes;
use einmal::MemoryStore;
use einmal_fuzz::{reached, seeds};
use einmal_http::{IdempotencyLayer, Operation, REPLAYED};
use http::header::CONTENT_TYPE;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use tower_layer::Layer;
use tower_service::Service;

use crate::{Edit, request};

/// How many values of the input's first byte select the layer.
pub(crate) const SELECTORS: usize = 4;

/// Responds with the key that the layer has found.
#[derive(Clone)]
struct EchoKey;

impl<B> Service<Request<B>> for EchoKey {
    type Response = Response<Full<Bytes>>;
    type Error = Infallible;
    type Future = Ready<Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let key = request.extensions().get::<Operation>().map(|it| it.key().id().as_str().to_owned());
        ready(Ok(Response::new(key.unwrap_or_default().into())))
    }
}

pub(crate) async fn check(text: &[u8], edit: &Edit<'_>) {
    let builder = IdempotencyLayer::builder(MemoryStore::default()).unscoped();
    let layer = builder.build().unwrap();
    let send = async |request: &Request<Bytes>| {
        layer.layer(EchoKey).call(request.clone().map(Full::new)).await.unwrap()
    };

    let first = request(text);
    let response = send(&first).await;
    let is_success = response.status().is_success();
    let key = response.into_body().collect().await.unwrap().to_bytes();
    if !is_success || key.is_empty() {
        return;
    }
    reached("Idempotency-Key");

    let mut quoted = first.clone();
    let escaped = str::from_utf8(&key).unwrap().replace('\\', "\\\\").replace('"', "\\\"");
    quoted.headers_mut().insert("idempotency-key", format!("\"{escaped}\"").try_into().unwrap());
    assert!(send(&quoted).await.headers().contains_key(REPLAYED));

    let changed = request(&edit.apply(text));
    let is_replayed = send(&changed).await.headers().contains_key(REPLAYED);
    if first.headers().get(CONTENT_TYPE) == changed.headers().get(CONTENT_TYPE)
        && first.body() != changed.body()
    {
        let is_multipart =
            first.headers().get(CONTENT_TYPE).is_some_and(|it| it.as_bytes().starts_with(b"multipart/"));
        reached(if is_multipart { "a changed multipart body" } else { "a changed body" });
        assert!(!is_replayed);
    }
}

pub(crate) fn seeds() -> Vec<String> {
    let form = "content-type: multipart/form-data; boundary=b\n\n--b\r\ncontent-disposition: form-data; name=a\r\n\r\n1\r\n--b--";
    let keys = seeds::literals("http/src/key.rs").into_iter();
    let keys = keys.flat_map(|key| [format!("\"{key}\""), key]);
    keys.map(|key| format!("idempotency-key: {key}\nquery: b=1&a=2\n{form}")).collect()
}
