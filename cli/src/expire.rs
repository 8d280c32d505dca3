//! `einmal expire`: removes a scope's completed IDs by age, to free capacity.

use std::ffi::OsString;
use std::time::Duration;

use anyhow::Result;
use einmal::operator::time::Zone;
use einmal::operator::{ExpiryReport, Operator};
use einmal::{Clock, SystemClock, Timestamp};

use crate::args::GlobalArgs;
use crate::confirm::ConfirmArgs;
use crate::exit::Exit;
use crate::output::{errln, json, outln};
use crate::store::{self, Store};
use crate::text::{local_time, sanitize};

#[derive(Debug, clap::Args)]
pub(crate) struct ExpireArgs {
    /// The scope, as shown by stats. A job queue has the scope jobs:NAME.
    scope: OsString,
    /// Expire the IDs that were completed at least this long ago, such as 3d or 36h, or before a time, such as
    /// 2026-03-01.
    #[arg(long, visible_alias = "before", value_name = "AGE", value_parser = past_time)]
    older_than: Timestamp,
    /// Count the IDs that would be expired, and change nothing.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    confirmation: ConfirmArgs,
}

fn past_time(text: &str) -> Result<Timestamp, String> {
    let now = SystemClock.wall();
    let at = Zone::Local.parse(text, now).map_err(|error| error.to_string())?;
    if at > now {
        return Err("must not be in the future; to expire every completed ID, pass 0s".to_owned());
    }
    Ok(at)
}

impl ExpireArgs {
    /// The age grows during the preview and the prompt, so that the confirmed IDs are the ones that expire.
    fn age(&self) -> Duration {
        SystemClock.wall().since(self.older_than)
    }
}

pub(crate) async fn run(global: &GlobalArgs, args: &ExpireArgs) -> Result<Exit> {
    let scope = crate::filter::scope(&args.scope)?;
    let work = async |store: &mut Store| {
        let scope = crate::scope::resolve(&store.operator, scope).await?;
        let name = sanitize(scope.as_str());
        let time = local_time(args.older_than);
        errln!("Store: {}\nSearching for IDs of \"{name}\" that were completed before {time}.", store.name);
        if !args.dry_run {
            store.require_write("this command")?;
        }
        // With --yes nobody reads the preview, which takes a scan of its own.
        if args.dry_run || !args.confirmation.yes {
            let preview = store.operator.preview_expiry(&scope, args.age()).await?;
            if args.dry_run || preview.expired == 0 {
                return print(global, &store.operator, "Dry run: this would expire", preview).await;
            }
            errln!("{} This can't be undone.", describe("About to expire", preview));
        }
        if !store.confirm(global, &args.confirmation, "Expire them?").await? {
            return Ok(Exit::NotDone);
        }
        let actor = args.confirmation.audit.actor();
        tokio::select! {
            biased;
            Ok(()) = tokio::signal::ctrl_c() => {
                errln!("Interrupted. Some IDs may be expired already; repeat the command to expire the others.");
                Ok(Exit::Interrupted)
            }
            report = store.operator.expire(&scope, args.age(), &actor) => print(global, &store.operator, "Expired", report?).await,
        }
    };
    store::with_store(global, work).await
}

async fn print(global: &GlobalArgs, operator: &Operator, action: &str, report: ExpiryReport) -> Result<Exit> {
    if global.json {
        json(&report)?;
    } else {
        outln!("{}", describe(action, report));
    }
    if report.expired + report.retained == 0 {
        let known = crate::scope::known(operator).await.unwrap_or_default();
        let names: Vec<_> = known.iter().map(|scope| format!("\"{}\"", sanitize(scope.as_str()))).collect();
        if !names.is_empty() {
            errln!("The store's scopes include {}.", names.join(", "));
        }
    }
    Ok(if report.expired == 0 { Exit::NotDone } else { Exit::Success })
}

fn describe(action: &str, ExpiryReport { expired, retained, .. }: ExpiryReport) -> String {
    let total = expired + retained;
    let ids = format!("{total} completed ID{}", if total == 1 { "" } else { "s" });
    match (expired, total) {
        (_, 0) => "The scope has no completed IDs. Check its name.".to_owned(),
        (0, _) => format!("The scope has {ids}, and none is that old."),
        _ => format!("{action} {expired} of {ids}. A duplicate of an expired ID runs again."),
    }
}
