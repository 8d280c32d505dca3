//! Tower layers around handlers.

use std::time::Duration;

use einmal::SledTx;
use einmal_app::middleware::{Request, Response, from_fn};
use einmal_app::testing::{Harness, Outcome};
use einmal_app::{Failure, HandlerError, Json, Plain, handler};
use tower::timeout::TimeoutLayer;

use crate::common::sled;

#[tokio::test]
async fn tower_timeout_rolls_back_and_failures_pass_through_it() {
    async fn write(Json(action): Json<String>, tx: &mut SledTx) -> Result<(), Failure> {
        tx.append("actions", action.as_str())?;
        match action.as_str() {
            "hang" => std::future::pending().await,
            "reject" => Err(Failure::reject("no")),
            _ => Ok(()),
        }
    }
    let (_dir, store) = sled().await;
    let test =
        Harness::with_store(store, handler(write).layer(TimeoutLayer::new(Duration::from_millis(200))));
    assert_eq!(test.deliver("a", "hang").await, Outcome::Retry);
    assert_eq!(test.deliver("b", "reject").await, Outcome::DeadLettered);
    assert_eq!(test.deliver("c", "succeed").await, Outcome::Handled);
    assert_eq!(test.store().view("actions").unwrap().len().unwrap(), 1);
}

#[tokio::test]
async fn last_layer_is_outermost_and_can_skip_a_message() {
    async fn reject(_: Request<'_>) -> Result<Response, HandlerError> {
        Err(Failure::reject("inner").into())
    }
    async fn skip_zero(request: Request<'_>) -> Result<Response, HandlerError> {
        if request.contexts()[0].payload() == b"0" {
            Err(Failure::ignore().into())
        } else {
            request.run().await
        }
    }
    let test = Harness::new(Plain(handler(|| async {}).layer(from_fn(reject)).layer(from_fn(skip_zero))));
    assert_eq!(test.deliver("a", &0).await, Outcome::Skipped);
    assert_eq!(test.deliver("b", &1).await, Outcome::DeadLettered);
}
