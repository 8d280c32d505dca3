//! A Kafka consumer whose effect is in MariaDB. Einmal writes it in a transactional step, with the store on PostgreSQL.
//! The hand-written side keeps its IDs in MariaDB, and has a task for each partition.

use anyhow::{Context, Result};
use einmal_app::{Json, Service, State, Steps, handler, step_table};
use sqlx::MySqlPool;
use sqlx::mysql::MySqlPoolOptions;

use super::kafka::{PARTITIONS, Topic};
use crate::hand_written::Inbox;
use crate::input::Payment;
use crate::run::{Run, Side};
use crate::with_einmal::{inbox, serve};
use crate::{CONCURRENCY, effects};

const TABLES: &str =
    "DROP TABLE IF EXISTS seen, einmal_step_results; CREATE TABLE seen (id varchar(64) PRIMARY KEY)";

pub(super) async fn measure(run: &Run<'_>) -> Result<f64> {
    let mariadb = run.servers.mariadb.as_ref().context("MariaDB did not start")?;
    let direct = MySqlPool::connect_lazy(&mariadb.server.address())?;
    for sql in [effects::MYSQL_TABLES, TABLES] {
        sqlx::raw_sql(sql).execute(&direct).await?;
    }
    let pool = Box::pin(MySqlPoolOptions::new().min_connections(CONCURRENCY).connect(&mariadb.url)).await?;
    let topic = Topic::create(&run.messages, PARTITIONS)?;
    let program = Box::pin(async {
        match run.side {
            Side::Einmal => with_einmal(run, &topic, &pool).await,
            Side::HandWritten => topic.consume_by_hand(&pool).await,
        }
    });
    let booked = run.wait_for_effects(program, async || effects::read_mysql(&direct).await).await?;
    effects::check_order(&booked, run.input)?;
    effects::rate(&booked, &booked)
}

async fn with_einmal(run: &Run<'_>, topic: &Topic, pool: &MySqlPool) -> Result<()> {
    step_table::create(pool).await?;
    let (consumer, book) = (topic.subscription().id_at("/id"), handler(book).with_state(pool.clone()));
    serve(Service::builder(inbox(run).await?).consume(consumer, book)).await
}

async fn book(Json(payment): Json<Payment>, State(pool): State<MySqlPool>, steps: Steps) -> Result<()> {
    let number = payment.number;
    Ok(steps.transaction(&pool, "book", move |tx| Box::pin(effects::book_in_mysql(tx, number))).await?)
}

impl Inbox for MySqlPool {
    async fn book_once(&self, payment: &Payment) -> Result<()> {
        let mut tx = self.begin().await?;
        let insert = sqlx::query("INSERT IGNORE INTO seen VALUES (?)").bind(&payment.id);
        if insert.execute(&mut *tx).await?.rows_affected() == 1 {
            effects::book_in_mysql(&mut tx, payment.number).await?;
        }
        Ok(tx.commit().await?)
    }
}
