//! The audit: what is there, and that nothing is there twice.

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
    let [orders, different, cents, shipments, shipped, astray] =
        [0, 1, 2, 3, 4, 5].map(|n| row.get::<_, i64>(n));
    println!("{orders} orders, {cents} cents in all; {shipments} shipments");
    ensure!(orders == different, "{} orders are there twice", orders - different);
    ensure!(shipments == shipped, "{} orders were shipped twice", shipments - shipped);
    ensure!(astray == 0, "{astray} shipments have no order");
    println!("nothing is there twice");
    Ok(())
}
