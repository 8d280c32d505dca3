//! `redrive`: says what would come of it, asks, and starts. Workers carry it out.

mod follow;
mod status;

use anyhow::{Result, anyhow};
use einmal::MessageId;
use einmal::operator::{OperatorError, Preview, Redrive, RedriveOptions, Started};
use serde::Serialize;

pub(crate) use self::status::table;
use crate::args::GlobalArgs;
use crate::confirm::ConfirmArgs;
use crate::exit::Exit;
use crate::filter::FilterArgs;
use crate::output::{json, errln, outln};
use crate::store::{self, Store};
use crate::{dead_letters, text};

#[derive(Debug, clap::Args)]
pub(crate) struct RedriveArgs {
    #[command(subcommand)]
    command: Option<Command>,
    /// Say what would come of it, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Runs a second, after 3 at 1 and 20 at 10 a second have gone well.
    #[arg(long, value_name = "N", default_value_t = RedriveOptions::default().rate, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    rate: u32,
    /// Halt when more than this part fails again.
    #[arg(long, value_name = "PERCENT", default_value_t = RedriveOptions::default().max_failed, value_parser = percent)]
    max_failed: u8,
    /// The id under which one letter runs that has none of its own (bad_id, conflict).
    #[arg(long = "as", value_name = "ID", allow_hyphen_values = true, value_parser = |id: &str| MessageId::new(id))]
    as_id: Option<MessageId>,
    /// Start it, and don't wait for its end.
    #[arg(long)]
    detach: bool,
    #[command(flatten)]
    confirmation: ConfirmArgs,
    #[command(flatten)]
    filter: FilterArgs,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// How far redrives are.
    Status {
        /// Only this one.
        id: Option<String>,
        /// Follow them to their end. The exit code then tells how they ended.
        #[arg(long)]
        wait: bool,
    },
    /// Has redrives give nothing more back. What is under way still runs.
    Stop {
        /// Only this one.
        id: Option<String>,
        #[command(flatten)]
        confirmation: ConfirmArgs,
    },
}

fn percent(text: &str) -> Result<u8, &'static str> {
    text.trim_end_matches('%').parse().ok().filter(|percent| *percent <= 100).ok_or("0 to 100")
}

#[derive(Default, Serialize)]
struct RedriveOutput {
    preview: Preview,
    started: Started,
    redrives: Vec<Redrive>,
}

pub(crate) async fn run(global: &GlobalArgs, args: &RedriveArgs) -> Result<Exit> {
    let work = async |store: &mut Store| {
        dead_letters::check_queue(store)?;
        match &args.command {
            // `redrive --scope a stop` must not stop those of all scopes, nor `--dry-run stop` any.
            Some(_) if args.dry_run || args.filter.filter(false)? != Default::default() => {
                Err(anyhow!("status and stop take a redrive's id, and no filter or --dry-run"))
            }
            Some(Command::Status { id, wait }) => status::status(global, store, id.as_deref(), *wait).await,
            Some(Command::Stop { id, confirmation }) => status::stop(global, store, id.as_deref(), confirmation).await,
            None => {
                let mut output = RedriveOutput::default();
                let exit = redrive(global, args, store, &mut output).await?;
                match (global.json, args.dry_run) {
                    (true, true) => json(&output.preview)?,
                    (true, false) => json(&output)?,
                    (false, _) => table(&output.redrives, store.operator.now()).print()?,
                }
                Ok(exit)
            }
        }
    };
    store::with_store(global, work).await
}

async fn redrive(
    global: &GlobalArgs,
    args: &RedriveArgs,
    store: &mut Store,
    output: &mut RedriveOutput,
) -> Result<Exit> {
    let filter = args.filter.filter(false)?;
    let options = RedriveOptions { rate: args.rate, max_failed: args.max_failed, as_id: args.as_id.clone() };
    let selection = store.operator.select(&filter).await?;
    if selection.is_empty() {
        return dead_letters::explain_no_match(store, &filter).await.map(|()| Exit::NotDone);
    }
    output.preview = store.operator.preview(&selection, &options).await.map_err(|error| match error {
        OperatorError::Invalid(_) => {
            anyhow!("--as is for exactly one letter, which has no id of its own: pick it by --letter")
        }
        error => error.into(),
    })?;
    let Preview { run, run_as_new, answered, resent, foreign, .. } = output.preview;
    let preview = format!(
        "Store: {}\n{} selected:\n{}",
        store.name,
        text::count_dead_letters(selection.len()),
        explain(&output.preview)
    );
    match (args.dry_run, global.json) {
        (true, true) => {}
        (true, false) => outln!("{preview}"),
        (false, _) => errln!("{preview}"),
    }
    for open in store.operator.redrives().await?.iter().filter(|redrive| !redrive.state.has_ended()) {
        let (id, scope, who) = (&open.id, text::sanitize(status::scope(open)), text::sanitize(&open.actor.who));
        errln!(
            "Redrive {id} of \"{scope}\", by {who}, is open. Letters that it has too will be counted as gone."
        );
    }
    if args.dry_run {
        errln!("A dry run: nothing was changed.");
        return Ok(Exit::Success);
    }
    if run + run_as_new + foreign + answered + resent == 0 {
        errln!("None of them can be given back. Nothing was changed.");
        return Ok(Exit::NotDone);
    }
    if run + run_as_new + foreign > 0 {
        errln!(
            "It begins slowly, goes up to {} a second, and halts when more than {} % fail again.",
            args.rate,
            args.max_failed
        );
    }
    if !store.confirm(global, &args.confirmation, "Give them back?").await? {
        return Ok(Exit::NotDone);
    }
    output.started = store.operator.redrive(&selection, &options, &args.confirmation.audit.actor()).await?;
    let Started { redrives: ids, resent, left, .. } = &output.started;
    if *resent > 0 {
        errln!("Back in their relay's queue: {}.", text::count_dead_letters(resent));
    }
    ids.iter().for_each(|id| errln!("Redrive {id} is started."));
    let exit = if args.detach {
        output.redrives = store.operator.redrives().await?;
        output.redrives.retain(|redrive| ids.contains(&redrive.id));
        errln!("{}", follow::DETACHED_HINT);
        Exit::Success
    } else {
        follow::follow(global, store, ids, &mut output.redrives).await?
    };
    if *left > 0 {
        errln!("Left in the store, without an id or unreadable: {}.", text::count_dead_letters(left));
    }
    Ok(if *left > 0 && exit == Exit::Success { Exit::Partial } else { exit })
}

fn explain(preview: &Preview) -> String {
    let Preview { run, run_as_new, answered, refused, foreign, needs_id, unreadable, resent, gone, .. } =
        *preview;
    let meanings = [
        (run, "will run"),
        (
            run_as_new,
            "will run as new: their records are gone, so nobody can tell whether they were done meanwhile",
        ),
        (answered, "were done meanwhile: they are removed, and do not run"),
        (
            refused,
            "are refused and stay: they were given back or forced before, or their id is taken (see `einmal get`; `forget` frees an id)",
        ),
        (
            foreign,
            "were given up by the broker or another program: their worker looks for their ids, and runs those that are not done",
        ),
        (needs_id, "have no id of their own and stay: give one back by --letter and --as"),
        (unreadable, "can't be read and stay"),
        (resent, "were given up by a relay: they are sent again, all at once"),
        (gone, "were just taken away by somebody else"),
    ];
    let shown = meanings.iter().enumerate().filter(|(index, (count, _))| *index == 0 || *count > 0);
    let mut lines: Vec<_> = shown.map(|(_, (count, meaning))| format!("{count:>7} {meaning}")).collect();
    if run + run_as_new + foreign + resent > 0 {
        lines.push(
            "A letter comes after the messages that followed it, also after those with its key.".to_owned(),
        );
    }
    lines.join("\n")
}
