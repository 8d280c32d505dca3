//! Tests the user's permissions with requests that change nothing.

use std::time::Duration;

use async_nats::{Request, RequestErrorKind};
use einmal::check::Finding;

use super::{PERMISSIONS, version};
use crate::NatsConfig;
use crate::client::{Error, Result, Session, TIMEOUT};

/// The API refuses this body. An empty pull request would take a message.
const MALFORMED: &str = "{";
/// NATS 2.9 responds to a pull request for a missing consumer only if it denies it.
const DENIAL_WAIT: Duration = Duration::from_millis(250);

/// Checks the permissions of every worker. `exists` is whether the consumer does, and so should respond.
pub(super) async fn consuming(session: &Session, config: &NatsConfig, exists: bool) -> Result<[Finding; 3]> {
    let api = &session.api_prefix;
    let NatsConfig { stream, queue, .. } = config;
    let subject = format!("{api}.CONSUMER.MSG.NEXT.{queue}");
    let fetch = tokio::select! {
        probed = probe(session, &subject, MALFORMED) => finding("fetch messages", probed, exists)?,
        () = tokio::time::sleep(DENIAL_WAIT), if !exists && version(session) < (2, 10) => {
            let found = "the permission to fetch can't be confirmed before the consumer exists";
            Finding::unchecked(PERMISSIONS, found, "check again after a worker's first start")
        }
    };

    // This extends the deadline of a sequence number that no stream reaches.
    let receipt = format!("{queue}.1.{0}.{0}.0.0", i64::MAX);
    let mut ack =
        finding("acknowledge messages", probe(session, &format!("$JS.ACK.{receipt}"), "+WPI").await, exists)?;
    if ack.is_failure() && version(session) >= (2, 14) {
        let domain = session.client.server_info().domain.unwrap_or_else(|| "_".into());
        if probe(session, &format!("$JS.ACK.{domain}._.{receipt}"), "+WPI").await.is_ok() {
            let found = "the user may acknowledge only if the server has the feature flag js_ack_fc_v2";
            ack = Finding::unchecked(PERMISSIONS, found, "allow \"$JS.ACK.>\"");
        }
    }

    let read = probe(session, &format!("{api}.STREAM.MSG.GET.{stream}"), MALFORMED).await;
    let mut read = finding("read a malformed message from the stream", read, exists)?;
    if read.is_failure() {
        read = Finding::warning(
            PERMISSIONS,
            read.found,
            "otherwise such a message keeps breaking the connection",
        );
    }
    Ok([fetch, ack, read])
}

/// Checks the permission to call `path` of JetStream's API.
pub(super) async fn call(session: &Session, action: &str, path: &str) -> Result<Finding> {
    finding(action, probe(session, &format!("{}.{path}", session.api_prefix), MALFORMED).await, false)
}

/// Returns whether anybody listens on `subject`. The server checks the permission before it looks for listeners.
async fn probe(session: &Session, subject: &str, body: &'static str) -> Result<bool> {
    // Like a pull request, this has an inbox of its own, to which the user must be allowed to subscribe.
    let request = Request::new().inbox(session.client.new_inbox()).payload(body.into()).timeout(None);
    let response = async {
        match session.client.send_request(subject.to_owned(), request).await {
            Ok(_) => Ok(true),
            Err(error) if error.kind() == RequestErrorKind::NoResponders => Ok(false),
            Err(_) => Err(Error::lost()),
        }
    };
    session.guard(subject, TIMEOUT, response).await
}

fn finding(action: &str, probed: Result<bool>, needs_listener: bool) -> Result<Finding> {
    Ok(match probed {
        Ok(listens) if listens || !needs_listener => {
            Finding::passed(PERMISSIONS, format!("the user may {action}"))
        }
        Ok(_) | Err(Error::NoResponse(_)) => Finding::unchecked(
            PERMISSIONS,
            format!("JetStream did not respond to a test of whether the user can {action}"),
            "check the account's imports and the permissions of leaf nodes",
        ),
        Err(error @ Error::Denied(_)) => {
            Finding::failed(PERMISSIONS, format!("the user can't {action}: {error}"), "")
        }
        Err(error) => return Err(error),
    })
}
