//! A registry that has the schemas of `round_trips.json`, and looks them up as Confluent's does. All of its subjects
//! are soft-deleted.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock, Mutex};

use axum::extract::{Path, State};
use axum::http::{StatusCode, Uri};
use base64::prelude::{BASE64_STANDARD, Engine};
use einmal::{Delivery, Position};
use einmal_kafka::{SchemaRegistry, SrSettings};
use serde_json::{Value, json};
use tokio::sync::watch;

pub(super) static CAPTURED: LazyLock<Value> =
    LazyLock::new(|| serde_json::from_str(include_str!("../../../data/registry/round_trips.json")).unwrap());

/// Returns a captured record. All have the same message ID.
pub(super) fn record(name: &str) -> Delivery {
    let bytes = |part: &str| Some(BASE64_STANDARD.decode(CAPTURED["records"][name][part].as_str()?).unwrap());
    let mut headers = vec![("message-id".into(), Some("1".into()))];
    headers.extend(bytes("header").map(|header| ("__value_schema_id".into(), Some(header.into()))));
    Delivery::new(Position::in_log("orders", 0, 0), Some(bytes("payload").unwrap().into()))
        .with_headers(headers)
}

pub(super) fn prefixed(topic: &str, id: u8, body: &[u8]) -> Delivery {
    Delivery::new(Position::in_log(topic, 0, 0), Some([&[0, 0, 0, 0, id][..], body].concat().into()))
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Fault {
    Status(u16),
    Hangs,
}

pub(super) struct Stub {
    schemas: Vec<Value>,
    /// The faults, by the start of the paths that they affect.
    pub(super) faults: watch::Sender<BTreeMap<&'static str, Fault>>,
    pub(super) requests: Mutex<Vec<String>>,
}

impl Stub {
    /// The schemas in `added` take precedence.
    pub(super) async fn start(added: impl IntoIterator<Item = Value>) -> (SchemaRegistry, Arc<Self>) {
        let schemas = added.into_iter().chain(CAPTURED["schemas"].as_array().unwrap().clone()).collect();
        let stub = Arc::new(Self { schemas, faults: watch::Sender::default(), requests: Mutex::default() });
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = format!("http://{}/registry", listener.local_addr().unwrap());
        let router = axum::Router::new().route("/registry/{*path}", axum::routing::get(respond));
        let router = router.with_state(Arc::clone(&stub));
        tokio::spawn(async { axum::serve(listener, router).await });
        (SchemaRegistry::new(SrSettings::new_builder(address).no_proxy().build().unwrap()), stub)
    }

    fn find(&self, path: &str, query: &BTreeMap<String, String>) -> Result<&Value, u32> {
        let subject = |schema: &Value| schema["subject"].as_str().unwrap_or_default().to_owned();
        if let Some(id) = path.strip_prefix("schemas/ids/") {
            let id: u32 = id.parse().unwrap();
            let with_id = || self.schemas.iter().filter(|schema| schema["id"] == id);
            let in_subject = query
                .get("subject")
                .and_then(|name| with_id().find(|schema| subject(schema).ends_with(name)));
            in_subject.or_else(|| with_id().find(|schema| !subject(schema).starts_with(":."))).ok_or(40403)
        } else if let Some(guid) = path.strip_prefix("schemas/guids/") {
            self.schemas.iter().find(|schema| schema["guid"] == guid).ok_or(40403)
        } else {
            let path_of =
                |schema: &Value| format!("subjects/{}/versions/{}", subject(schema), schema["version"]);
            let finds_deleted = query.get("deleted").is_some_and(|deleted| deleted == "true");
            self.schemas.iter().find(|schema| finds_deleted && path_of(schema) == path).ok_or(40401)
        }
    }
}

async fn respond(State(stub): State<Arc<Stub>>, Path(path): Path<String>, uri: Uri) -> (StatusCode, String) {
    stub.requests.lock().unwrap().push(path.clone());
    let fault = |faults: &BTreeMap<&'static str, Fault>| {
        faults.iter().find(|(start, _)| path.starts_with(**start)).map(|(_, fault)| *fault)
    };
    let mut faults = stub.faults.subscribe();
    let fault = fault(&faults.wait_for(|faults| fault(faults) != Some(Fault::Hangs)).await.unwrap());
    let url = reqwest::Url::parse(&format!("http://localhost{uri}")).unwrap();
    let (status, body) = match (fault, stub.find(&path, &url.query_pairs().into_owned().collect())) {
        (Some(Fault::Status(status)), _) => (status, json!({"error_code": status, "message": "Refused"})),
        (_, Ok(schema)) => (200, schema.clone()),
        (_, Err(code)) => (404, json!({"error_code": code, "message": "Not found"})),
    };
    (StatusCode::from_u16(status).unwrap(), body.to_string())
}
