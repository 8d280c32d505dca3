//! Webhooks without a signature, from ten senders. In wait mode, the hand-written route books the payment before it
//! responds. In accept mode, it adds the payment to a table, which ten tasks work off.

use anyhow::Result;
use bytes::Bytes;
use einmal_app::axum::Router;
use einmal_app::axum::extract::State;
use einmal_app::axum::routing::post;
use einmal_app::webhook::{Provider, Verified, WebhookReceiver, WebhookReceiverBuilder};
use einmal_app::{Service, ServiceHandle, api, handler};
use sqlx::PgPool;

use super::route::{PATH, post_all};
use crate::NAME;
use crate::hand_written::{Inbox, enqueue, work_off_queue};
use crate::input::Payment;
use crate::run::{Run, Side};
use crate::with_einmal::{SqlxStore, book, inbox, serve_with};

/// The senders keep the order of a key, because they wait for each response.
pub(super) async fn measure_waiting(run: &Run<'_>) -> Result<f64> {
    match run.side {
        Side::Einmal => {
            measure_service(run, Service::builder(inbox(run).await?).webhook(PATH, receiver(), handler(book)))
                .await
        }
        Side::HandWritten => {
            let routes = Router::new().route(PATH, post(book_by_hand)).with_state(run.pool.clone());
            run.measure(post_all(run, routes)).await
        }
    }
}

pub(super) async fn measure_accepting(run: &Run<'_>) -> Result<f64> {
    match run.side {
        Side::Einmal => {
            let receiver = if run.is_ordered() { receiver().ordering_key_at("/account") } else { receiver() };
            let service = Service::builder(inbox(run).await?).accept_webhook(PATH, receiver, handler(book));
            measure_service(run, service).await
        }
        Side::HandWritten => {
            let routes = Router::new().route(PATH, post(accept_by_hand)).with_state(run.pool.clone());
            run.measure(async {
                tokio::try_join!(post_all(run, routes), work_off_queue(&run.pool)).map(drop)
            })
            .await
        }
    }
}

fn receiver() -> WebhookReceiverBuilder {
    let sender = Provider::custom("shop", |webhook| Ok(Verified::Event(webhook.id_at("/id"))));
    WebhookReceiver::builder(sender, NAME)
}

async fn measure_service(run: &Run<'_>, service: Service<SqlxStore>) -> Result<f64> {
    run.measure(serve_with(service, async |einmal: ServiceHandle| post_all(run, einmal.routes()).await)).await
}

async fn book_by_hand(State(pool): State<PgPool>, body: Bytes) -> api::Result {
    let payment = Payment::parse(&body)?;
    Ok(pool.book_once(&payment).await?)
}

async fn accept_by_hand(State(pool): State<PgPool>, body: Bytes) -> api::Result {
    let payment = Payment::parse(&body)?;
    Ok(enqueue(&pool, &payment, &body).await?)
}
