//! The second worker: from the table of orders on. There is no broker, and no lock: several may find the same order, and
//! its claim lets one ship it.

use std::time::Duration;

use anyhow::{Result, bail};
use async_trait::async_trait;
use einmal::{
    Context, Delivery, Disposition, Failure, Idempotent, Policy, Position, Reply, Scope, Settings, Settled,
    TxHandler, Unsettled,
};
use einmal_postgres::{PostgresStore, PostgresTx};
use futures_util::future::join_all;
use tokio_postgres::{Client, Row};
use tokio_util::sync::CancellationToken;

use crate::connect;

struct Ship;

#[async_trait]
impl TxHandler<PostgresStore> for Ship {
    async fn handle(&self, context: Context, tx: &mut PostgresTx) -> Result<Reply, Failure> {
        let id = context.key().id().as_str();
        let shipment =
            "INSERT INTO shop.shipments (id, cents) SELECT id, cents FROM shop.orders WHERE id = $1";
        tx.execute(shipment, &[&id]).await?;
        Ok(Reply::none())
    }
}

/// Behind the last one of the look before: orders that a dead worker still holds must not hide the others.
const WAITING: &str = "SELECT id FROM shop.orders o
    WHERE id > $1 AND NOT EXISTS (SELECT FROM shop.shipments s WHERE s.id = o.id) ORDER BY id LIMIT 100";
const PAUSE: Duration = Duration::from_millis(200);

async fn look(client: &mut Option<Client>, database: &str, after: &str) -> Result<Vec<Row>> {
    let client = match client {
        Some(client) => client,
        None => client.insert(connect(database).await?),
    };
    Ok(client.query(WAITING, &[&after]).await?)
}

pub(crate) async fn run(
    database: &str,
    policy: Policy,
    store: PostgresStore,
    shutdown: &CancellationToken,
) -> Result<()> {
    let settings = Settings::new(Scope::new("shipping")?).policy(policy);
    let idempotent = Idempotent::in_tx(store, Ship, settings)?;
    let (mut client, mut shipped, mut after) = (None, 0, String::new());
    while !shutdown.is_cancelled() {
        let orders = match look(&mut client, database, &after).await {
            Ok(orders) => orders,
            Err(error) => {
                // The server is away, or has ended this connection: the next look has another.
                tracing::warn!("{error:#}");
                client = None;
                Vec::new()
            }
        };
        let each = orders.iter().map(|order| async {
            let id: String = order.get(0);
            let order = Delivery::new(Position::in_queue("shop.orders"), None)
                .with_headers(vec![("message-id".into(), Some(id.into()))]);
            idempotent.process(&order, shutdown).await
        });
        let mut fails = false;
        for disposition in join_all(each).await {
            match disposition {
                Disposition::Settle(Settled::Ran { .. }) => shipped += 1,
                // Another worker was quicker.
                Disposition::Settle(_) => {}
                // Another worker has it, or it comes again with the next look.
                Disposition::Later { .. } | Disposition::Unsettled(Unsettled::Cancelled) => {}
                Disposition::Unsettled(problem) if problem.is_fatal() => bail!(problem),
                Disposition::Unsettled(problem) => {
                    tracing::warn!(%problem, "an order waits");
                    fails = true;
                }
            }
        }
        // Behind the last order the look begins anew.
        after = orders.last().map(|order| order.get(0)).unwrap_or_default();
        if fails || after.is_empty() {
            tokio::select! {
                () = tokio::time::sleep(PAUSE) => {}
                () = shutdown.cancelled() => {}
            }
        }
    }
    println!("{shipped} shipped");
    Ok(())
}
