//! Leaves transactional steps in every state, in a sled store and in the step table of each database.

use std::error::Error;
use std::fmt::Write;
use std::ops::Deref;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use async_trait::async_trait;
use einmal::handling::{StepDatabase, StepRow};
use einmal::{Failure, SledConfig, SledStore};
use einmal_app::step_table;
use sqlx::{MySqlPool, PgPool, Row, SqlitePool};

use crate::servers;
use crate::transactions::{COMMIT_LOST, COMPLETED, FAILED, Ledger, REPLY_LOST, STEP, book, key};

const LEDGER: &str = "CREATE TABLE ledger (entry VARCHAR(99) NOT NULL)";

/// Creates the tables in the database of `$pool`, and fills them and the store in `$directory`.
macro_rules! fill {
    ($pool:expr, $directory:expr) => {{
        step_table::create(&$pool).await?;
        sqlx::raw_sql(LEDGER).execute(&$pool).await?;
        leave_steps(&$pool, &$directory).await?;
        let count = "SELECT count(*) FROM einmal_step_results";
        let rows: i64 = sqlx::query_scalar(count).fetch_one(&$pool).await?;
        ensure!(rows == 5, "the table has {rows} rows instead of four steps and the horizon");
    }};
}

/// Writes a folder for each database, with the `store` and with the `database` file or a `dump.sql`.
pub async fn write(directory: &Path) -> Result<()> {
    let [sqlite, mysql, postgres] = ["sqlite", "mysql", "postgres"].map(|name| directory.join(name));
    [&sqlite, &mysql, &postgres].into_iter().try_for_each(std::fs::create_dir)?;

    let pool = SqlitePool::connect(&format!("sqlite://{}/database?mode=rwc", sqlite.display())).await?;
    fill!(pool, sqlite);
    pool.close().await;

    let server = servers::start_mariadb()?;
    let pool = MySqlPool::connect(&server.address()).await?;
    fill!(pool, mysql);
    std::fs::write(mysql.join("dump.sql"), dump_mysql(&pool).await?)?;

    let folder = einmal_services::server_folder()?;
    let server = servers::start_postgres(folder.path())?;
    let pool = PgPool::connect(&server.address()).await?;
    fill!(pool, postgres);
    servers::dump_postgres(&server, &postgres)
}

async fn leave_steps<M: 'static, D: StepDatabase<M, Tx: Deref<Target: Ledger>>>(
    database: &D,
    directory: &Path,
) -> Result<()> {
    let config = SledConfig::builder(directory.join("store")).log_bytes(64 << 10).cache_bytes(1 << 20);
    let store = SledStore::open(config.build()?).await?;
    for id in [COMPLETED, &purging_id()?] {
        let _ = book(store.clone(), database, id, "7 €", "the release").await?;
    }
    ensure!(book(store.clone(), database, FAILED, "7 €", "the release").await.is_err());
    for (id, commits) in [(REPLY_LOST, true), (COMMIT_LOST, false)] {
        let database = Disconnecting { database, commits };
        ensure!(book::<M, _>(store.clone(), &database, id, "7 €", "the release").await.is_err());
    }
    Ok(store.close().await?)
}

/// Returns an ID whose step purges the table, and so writes the row of the horizon. One step in 64 does that.
fn purging_id() -> Result<String> {
    let purges = |id: &String| {
        key(id).ok().and_then(|key| key.downstream_key(STEP, 32).ok()).is_some_and(|row| row.as_str() < "04")
    };
    (0..10_000).map(|number| format!("purge {number}")).find(purges).context("no step purges")
}

/// MariaDB's server package has no program for dumps.
async fn dump_mysql(pool: &MySqlPool) -> Result<String> {
    let mut dump = String::new();
    for table in ["einmal_step_results", "ledger"] {
        let row = sqlx::raw_sql(&format!("SHOW CREATE TABLE {table}")).fetch_one(pool).await?;
        writeln!(dump, "{};", row.try_get_unchecked::<String, _>(1)?)?;
    }
    let inserts = "SELECT CONCAT('INSERT INTO einmal_step_results VALUES (0x', HEX(id), ', 0x', HEX(value), ', ', \
        keep_until, ');') FROM einmal_step_results \
        UNION ALL SELECT CONCAT('INSERT INTO ledger VALUES (', QUOTE(entry), ');') FROM ledger";
    for row in sqlx::raw_sql(inserts).fetch_all(pool).await? {
        writeln!(dump, "{}", row.try_get_unchecked::<String, _>(0)?)?;
    }
    Ok(dump)
}

/// A database that loses its connection just before or just after each commit.
struct Disconnecting<'a, D> {
    database: &'a D,
    commits: bool,
}

#[async_trait]
impl<M: 'static, D: StepDatabase<M>> StepDatabase<M> for Disconnecting<'_, D> {
    type Tx = D::Tx;

    async fn begin(&self, row: &StepRow) -> Result<(D::Tx, Vec<u8>), Failure> {
        self.database.begin(row).await
    }

    async fn commit(&self, tx: D::Tx, row: &StepRow) -> Result<(), Failure> {
        if self.commits {
            self.database.commit(tx, row).await?;
        } else {
            self.database.rollback(tx).await?;
        }
        Err(Failure::unavailable("the connection was lost"))
    }

    async fn purge(&self, tx: &mut D::Tx, before: i64, limit: u32) -> Result<(), Failure> {
        self.database.purge(tx, before, limit).await
    }

    fn is_transient(&self, error: &(dyn Error + 'static)) -> bool {
        self.database.is_transient(error)
    }
}
