//! The `verify` command, which counts the orders and shipments, and checks that none is duplicated.

use anyhow::{Result, ensure};
use tokio_postgres::Client;

const COUNTS: &str = "SELECT
    (SELECT count(*) FROM shop.orders),
    (SELECT count(DISTINCT id) FROM shop.orders),
    (SELECT coalesce(sum(cents), 0)::bigint FROM shop.orders),
    (SELECT count(*) FROM shop.shipments),
    (SELECT count(DISTINCT id) FROM shop.shipments),
    (SELECT count(*) FROM shop.shipments s WHERE NOT EXISTS (SELECT FROM shop.orders o WHERE o.id = s.id))";

pub(crate) async fn run(client: &Client) -> Result<()> {
    let row = client.query_one(COUNTS, &[]).await?;
    let [orders, distinct_orders, cents, shipments, shipped, orphans] =
        [0, 1, 2, 3, 4, 5].map(|n| row.get::<_, i64>(n));
    println!("{orders} orders, {cents} cents in all; {shipments} shipments");
    ensure!(orders == distinct_orders, "{} orders are duplicated", orders - distinct_orders);
    ensure!(shipments == shipped, "{} orders were shipped twice", shipments - shipped);
    ensure!(orphans == 0, "{orphans} shipments have no order");
    println!("nothing is there twice");
    Ok(())
}
