//! What one would write by hand for the same, driven by PostgreSQL's own program: no library, no runtime, and a
//! statement that does no more than it must.

use std::fs;
use std::process::Stdio;

use anyhow::{Context, Result, ensure};

use einmal_bench::postgres::Server;

/// With the room in each page that the store's own has, or most of the updates would cost more than they need to.
const TABLE: &str =
    "CREATE TABLE bare (key text PRIMARY KEY, state smallint NOT NULL, at timestamptz NOT NULL,
    result bytea) WITH (fillfactor = 50)";

/// A claim and its outcome, each with its commit.
const PAIR: &str = "\\set id random(1000000000, 9000000000000000000)
INSERT INTO bare VALUES (md5(:id::text), 0, now(), NULL) ON CONFLICT DO NOTHING;
UPDATE bare SET state = 1, at = now() WHERE key = md5(:id::text);
";

pub(crate) async fn prepare(server: &Server, known: u64) -> Result<()> {
    let client = server.client().await?;
    client.batch_execute(TABLE).await?;
    let rows = format!(
        "INSERT INTO bare SELECT md5(n::text), 1, now(), NULL FROM generate_series(1, {known}) n; VACUUM ANALYZE bare"
    );
    for statement in rows.split("; ") {
        client.batch_execute(statement).await?;
    }
    Ok(())
}

/// Gives its table as many rows as the store has, and none of the two anything to clean up: else who comes next pays for
/// what others have written.
pub(crate) async fn make_even(server: &Server) -> Result<()> {
    let client = server.client().await?;
    let sql = "INSERT INTO bare SELECT md5(random()::text), 1, now(), NULL FROM generate_series(1,
        (SELECT count(*) FROM einmal.records) - (SELECT count(*) FROM bare)); VACUUM bare, einmal.records";
    for statement in sql.split("; ") {
        client.batch_execute(statement).await?;
    }
    Ok(())
}

/// How many a second: of pairs, or of looks at one of the first `known`.
pub(crate) fn run(server: &Server, clients: usize, seconds: u64, known: Option<u64>) -> Result<f64> {
    let script = match known {
        None => PAIR.to_owned(),
        Some(known) => format!(
            "\\set id random(1, {known})\nSELECT state, at, result FROM bare WHERE key = md5(:id::text);\n"
        ),
    };
    let mut command = server.cluster.client("pgbench");
    let file = command.get_current_dir().context("no folder")?.join("script.sql");
    fs::write(&file, script)?;
    command.args(["-n", "-M", "prepared", "-f"]).arg(&file);
    command.args(["-c", &clients.to_string(), "-j", &clients.min(2).to_string(), "-T", &seconds.to_string()]);
    let output = command.stdin(Stdio::null()).output().context("no pgbench")?;
    let said = String::from_utf8_lossy(&output.stdout);
    ensure!(output.status.success(), "pgbench: {said}{}", String::from_utf8_lossy(&output.stderr));
    let rate = said.lines().find_map(|line| line.strip_prefix("tps = ")?.split(' ').next()?.parse().ok());
    rate.with_context(|| format!("pgbench told no rate: {said}"))
}
