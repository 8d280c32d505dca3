//! The `totals` command, which prints each sensor's totals from the store.

use std::io::{ErrorKind, Write};
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use clap::Args as ClapArgs;
use einmal::{SledConfig, SledStore};
use serde_json::json;

use crate::gateway::{TOTALS, Totals};

#[derive(Clone, Debug, ClapArgs)]
pub(crate) struct Args {
    /// The gateway's data directory.
    #[arg(long, value_name = "DIR", default_value = "edge-data")]
    data: PathBuf,
}

pub(crate) async fn run(args: &Args) -> Result<()> {
    const PAGE_SIZE: usize = 100;
    let path = args.data.join("store");
    ensure!(path.is_dir(), "there is no store in {}", args.data.display());
    let store = SledStore::open(SledConfig::builder(path).cache_bytes(2 << 20).build()?).await?;
    let view = store.view(TOTALS)?;
    let mut after = None;
    loop {
        let page = view.scan(after.as_deref(), PAGE_SIZE)?;
        let Some((last, _)) = page.last() else { break };
        after = Some(last.clone());
        for (sensor, totals) in page {
            let totals: Totals =
                serde_json::from_slice(&totals).context("a sensor's totals can't be read")?;
            let line = json!({"sensor": String::from_utf8_lossy(&sensor), "totals": totals});
            match writeln!(std::io::stdout(), "{line}") {
                // The reader has closed the pipe, as `head` does.
                Err(error) if error.kind() == ErrorKind::BrokenPipe => break,
                written => written?,
            }
        }
    }
    Ok(store.close().await?)
}
