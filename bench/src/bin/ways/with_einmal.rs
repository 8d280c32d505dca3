//! What the programs with Einmal share: the sqlx inbox, the handler, and running the service.

use std::future::pending;

use anyhow::Result;
use einmal_app::types::Source;
use einmal_app::{Consumer, Json, Service, ServiceHandle, handler, store};
use einmal_postgres::Inbox;
use sqlx::{PgPool, PgTransaction};

use crate::effects;
use crate::input::Payment;
use crate::run::Run;

pub(crate) type SqlxStore = Inbox<PgPool>;

pub(crate) async fn book(Json(payment): Json<Payment>, tx: &mut PgTransaction<'static>) -> Result<()> {
    Ok(effects::book(tx, payment.number).await?)
}

pub(crate) async fn inbox(run: &Run<'_>) -> Result<SqlxStore> {
    Ok(Box::pin(store::inbox(run.pool.clone())).await?)
}

/// Asks for the order of the accounts, if the input needs it.
pub(crate) fn ordered<K: Source>(run: &Run<'_>, consumer: Consumer<K>) -> Consumer<K> {
    if run.is_ordered() { consumer.order_by_field("/account") } else { consumer }
}

/// Books the payments of a broker's consumer.
pub(crate) async fn consume(run: &Run<'_>, consumer: Consumer<impl Source>) -> Result<()> {
    serve(Service::builder(inbox(run).await?).consume(consumer.id_at("/id"), handler(book))).await
}

/// Runs the service until it fails or the future is dropped.
pub(crate) async fn serve(service: Service<SqlxStore>) -> Result<()> {
    serve_with(service, async |_| Ok(())).await
}

/// Works like [`serve`], and runs `application` once the service has started.
pub(crate) async fn serve_with(
    service: Service<SqlxStore>,
    application: impl AsyncFnOnce(ServiceHandle) -> Result<()>,
) -> Result<()> {
    let (handle, running) = service.start().await?;
    let application = Box::pin(async move {
        application(handle).await?;
        pending::<Result<()>>().await
    });
    running.run_until(application).await?
}
