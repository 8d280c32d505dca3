//! Tests that the fingerprint of a multipart request ignores its boundary, and still matches a stored fingerprint that
//! includes it.

use axum::Router;
use axum::extract::Request as AxumRequest;
use axum::middleware::map_request;
use axum::routing::post as on_post;
use einmal::{DedupKey, DedupStore, Fingerprint, MemoryStore, MessageId, Scope, SledConfig, SledStore};
use einmal_http::{Accept, Accepting, Fingerprints, IdempotencyLayer, IdempotencyLayerBuilder};
use http::header::CONTENT_TYPE;
use sha2::{Digest, Sha256};
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

use crate::common::{Reply, post};

fn uploads(layer: IdempotencyLayerBuilder, is_long: bool) -> Router {
    let routes = Router::new().route("/upload", on_post(async || "saved"));
    if !is_long {
        return routes.route_layer(layer.build().unwrap());
    }
    let accept = Accept::new("uploads", "/operations");
    let Accepting { routes, worker, .. } =
        layer.build_accepting(accept, |layer| routes.route_layer(layer)).unwrap();
    tokio::spawn(async move { worker.run(CancellationToken::new()).await });
    routes
}

/// Hides the content type, so that the fingerprints of `routes` include the boundary.
fn with_boundary(routes: Router) -> Router {
    routes.layer(map_request(async |mut request: AxumRequest| {
        request.headers_mut().remove(CONTENT_TYPE);
        request
    }))
}

async fn upload(app: &Router, path: &str, key: &str, boundary: &str, file: &str) -> &'static str {
    let unquoted = boundary.trim_matches('"');
    let mut request = post(path, key, format!("--{unquoted}\r\n\r\n{file}\r\n--{unquoted}--\r\n"));
    let content_type = format!("multipart/form-data; boundary={boundary}");
    request.headers_mut().insert(CONTENT_TYPE, content_type.parse().unwrap());
    let reply = Reply::collect(app.clone().oneshot(request).await.unwrap()).await;
    match (reply.status.as_u16(), reply.is_replayed()) {
        (200, false) => "ran",
        (200, true) => "replayed",
        (422, false) => "conflict",
        _ => panic!("{reply:?}"),
    }
}

#[tokio::test]
async fn retry_with_another_boundary_is_replayed_and_another_file_conflicts() {
    for rule in [Fingerprints::default(), Fingerprints::default().canonical_json()] {
        let app =
            uploads(IdempotencyLayer::builder(MemoryStore::default()).unscoped().fingerprint(rule), false);
        for (boundary, file, expected) in [
            ("----One", "a", "ran"),
            ("\"t=o\"", "a", "replayed"),
            ("----One", "b", "conflict"),
            ("two", "b", "conflict"),
        ] {
            assert_eq!(upload(&app, "/upload", "k", boundary, file).await, expected, "{boundary} {file}");
        }
    }
}

#[tokio::test]
async fn stored_fingerprint_with_a_boundary_matches_the_same_request_and_no_other() {
    let directory = tempfile::tempdir().unwrap();
    let store = SledStore::open(SledConfig::new(directory.path()).unwrap()).await.unwrap();
    for is_long in [false, true] {
        let routes = uploads(IdempotencyLayer::builder(store.clone()).unscoped(), is_long);
        let mount = |routes: Router| routes.clone().nest("/accounts/{id}", routes);
        let (old, new) = (mount(with_boundary(routes.clone())), mount(routes));
        for path in ["/upload", "/accounts/1/upload"] {
            let key = format!("{is_long}{path}");
            assert_eq!(upload(&old, path, &key, "one", "a").await, "ran");
            for (boundary, file, expected) in [
                ("one", "a", "replayed"),
                ("one", "b", "conflict"),
                // The stored fingerprint can't tell this from another file.
                ("two", "a", "conflict"),
                ("one", "a", "replayed"),
            ] {
                assert_eq!(
                    upload(&new, path, &key, boundary, file).await,
                    expected,
                    "{key} {boundary} {file}"
                );
            }
        }
        let key = format!("{is_long}/accounts/1/upload");
        assert_eq!(upload(&new, "/accounts/2/upload", &key, "one", "a").await, "conflict");
    }
}

/// Both forms are in users' stores.
#[tokio::test]
async fn stored_forms_of_a_multipart_fingerprint_do_not_change() {
    let store = MemoryStore::default();
    let routes = uploads(IdempotencyLayer::builder(store.clone()).unscoped(), false);
    for (key, app, body) in [
        ("old", with_boundary(routes.clone()), &["--one\r\n\r\na\r\n--one--\r\n"][..]),
        ("new", routes, &["", "\r\n\r\na\r\n", "--\r\n"]),
    ] {
        assert_eq!(upload(&app, "/upload", key, "one", "a").await, "ran");
        let hash = ["POST", "/upload", ""].iter().chain(body).fold(Sha256::new(), |hash, part| {
            hash.chain_update((part.len() as u64).to_be_bytes()).chain_update(part)
        });
        let expected = Fingerprint::custom(128, &hash.chain_update([0b1111]).finalize());
        let key = DedupKey::new(Scope::new("http:").unwrap(), MessageId::new(key).unwrap());
        assert_eq!(store.get(&key).await.unwrap().unwrap().fingerprint, Some(expected), "{key}");
    }
}
