//! An axum route with an `Idempotency-Key`, and ten clients. The hand-written route stores the key, the effect and the
//! response in one transaction, and replays the response for a known key.

use anyhow::{Result, ensure};
use einmal_app::api::{self, Api, Tx};
use einmal_app::axum::Router;
use einmal_app::axum::body::{Body, to_bytes};
use einmal_app::axum::extract::State;
use einmal_app::axum::http::{HeaderMap, Request};
use einmal_app::axum::routing::post;
use einmal_app::{Json, Service, ServiceHandle};
use sqlx::{PgPool, PgTransaction};
use tower_service::Service as _;

use crate::effects;
use crate::hand_written::insert_id;
use crate::input::{Message, Payment};
use crate::run::{Run, Side};
use crate::with_einmal::{inbox, serve_with};

pub(super) const PATH: &str = "/payments";
const KEY: &str = "idempotency-key";

pub(super) async fn measure(run: &Run<'_>) -> Result<f64> {
    match run.side {
        Side::Einmal => {
            let api = Api::new(Router::new().route(PATH, post(book))).unscoped();
            let service = Service::builder(inbox(run).await?).api_in_tx(api);
            run.measure(serve_with(service, async |einmal: ServiceHandle| {
                post_all(run, einmal.routes()).await
            }))
            .await
        }
        Side::HandWritten => {
            run.measure(post_all(run, Router::new().route(PATH, post(by_hand)).with_state(run.pool.clone())))
                .await
        }
    }
}

/// Posts every message. The clients call the routes directly, so that no HTTP connection is measured.
pub(super) async fn post_all(run: &Run<'_>, routes: Router) -> Result<()> {
    let post = async |message: &Message| {
        let request = Request::post(PATH)
            .header("content-type", "application/json")
            .header(KEY, &message.payment.id)
            .body(Body::from(message.payload.clone()))?;
        // A router is always ready. A server would also give each request a task.
        let response = tokio::spawn(routes.clone().call(request)).await??;
        let status = response.status();
        let body = to_bytes(response.into_body(), usize::MAX).await?;
        ensure!(status.is_success(), "the route responded with {status}: {body:?}");
        anyhow::Ok(())
    };
    run.send_all(post).await
}

async fn book(mut tx: Tx<PgTransaction<'static>>, Json(payment): Json<Payment>) -> api::Result<String> {
    effects::book(&mut tx, payment.number).await?;
    Ok(format!("booked {}", payment.id))
}

async fn by_hand(
    State(pool): State<PgPool>,
    headers: HeaderMap,
    Json(payment): Json<Payment>,
) -> api::Result<String> {
    let key = headers.get(KEY).ok_or_else(|| anyhow::anyhow!("the request has no key"))?.to_str()?;
    let mut tx = pool.begin().await?;
    let response: String = if insert_id(&mut tx, key).await? {
        effects::book(&mut tx, payment.number).await?;
        let response = format!("booked {}", payment.id);
        let update = sqlx::query("UPDATE public.seen SET response = $2 WHERE id = $1");
        update.bind(key).bind(&response).execute(&mut *tx).await?;
        response
    } else {
        let select = "SELECT response FROM public.seen WHERE id = $1";
        sqlx::query_scalar(select).bind(key).fetch_one(&mut *tx).await?
    };
    tx.commit().await?;
    Ok(response)
}
