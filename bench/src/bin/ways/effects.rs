//! The effect of a message, which is a row in the table `booked`, and the checks and the rate of a measurement's effects.

use std::collections::HashMap;

use anyhow::{Context, Result, ensure};
use sqlx::{MySqlConnection, MySqlPool, PgConnection, PgPool};

use crate::input::Input;

pub(crate) const TABLES: &str = "DROP TABLE IF EXISTS public.booked;
    CREATE TABLE public.booked (number int8, at timestamptz DEFAULT clock_timestamp())";
pub(crate) const MYSQL_TABLES: &str = "DROP TABLE IF EXISTS booked;
    CREATE TABLE booked (number bigint, at timestamp(6) DEFAULT current_timestamp(6))";

pub(crate) struct Effect {
    /// The number of the payment.
    pub(crate) number: u32,
    /// The time in microseconds since the Unix epoch.
    pub(crate) micros: i64,
}

pub(crate) async fn book(tx: &mut PgConnection, number: u32) -> sqlx::Result<()> {
    let insert = sqlx::query("INSERT INTO public.booked (number) VALUES ($1)");
    insert.bind(i64::from(number)).execute(tx).await.map(drop)
}

pub(crate) async fn book_in_mysql(tx: &mut MySqlConnection, number: u32) -> sqlx::Result<()> {
    let insert = sqlx::query("INSERT INTO booked (number) VALUES (?)");
    insert.bind(i64::from(number)).execute(tx).await.map(drop)
}

pub(crate) async fn read(pool: &PgPool) -> Result<Vec<Effect>> {
    let sql = "SELECT number, (extract(epoch FROM at) * 1000000)::int8 FROM public.booked ORDER BY at";
    from_rows(sqlx::query_as(sql).fetch_all(pool).await?)
}

pub(crate) async fn read_mysql(pool: &MySqlPool) -> Result<Vec<Effect>> {
    let sql = "SELECT number, CAST(unix_timestamp(at) * 1000000 AS SIGNED) FROM booked ORDER BY at";
    from_rows(sqlx::query_as(sql).fetch_all(pool).await?)
}

/// Converts pairs of a number and a time.
pub(crate) fn from_rows(rows: Vec<(i64, i64)>) -> Result<Vec<Effect>> {
    rows.into_iter().map(|(number, micros)| Ok(Effect { number: number.try_into()?, micros })).collect()
}

/// Checks that there is exactly one effect for each of the sorted numbers in `expected`.
pub(crate) fn check_once(effects: &[Effect], expected: &[u32]) -> Result<()> {
    let mut numbers = Vec::from_iter(effects.iter().map(|effect| effect.number));
    numbers.sort_unstable();
    ensure!(
        numbers == expected,
        "an effect is missing or repeated: there are {} for {} IDs",
        numbers.len(),
        expected.len()
    );
    Ok(())
}

pub(crate) fn check_order(effects: &[Effect], input: Input) -> Result<()> {
    let mut latest = HashMap::new();
    for &Effect { number, .. } in effects {
        if let Some(previous) = latest.insert(input.account(number), number) {
            ensure!(previous < number, "payment {previous} overtook payment {number} of the same key");
        }
    }
    Ok(())
}

/// Returns the effects per second, from the first of `started` to the last of `finished`.
pub(crate) fn rate(started: &[Effect], finished: &[Effect]) -> Result<f64> {
    let (first, last) = started.first().zip(finished.last()).context("there are too few messages")?;
    ensure!(first.micros < last.micros, "there are too few messages");
    Ok((finished.len() - 1) as f64 * 1e6 / (last.micros - first.micros) as f64)
}
