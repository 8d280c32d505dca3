//! `einmal redrive`: previews a redrive, asks for confirmation, and starts it. Workers execute the redrive, and this
//! command only follows its progress.

mod follow;
mod payload;
mod status;

use std::fmt;
use std::path::PathBuf;

use anyhow::{Result, anyhow};
use einmal::__private::adapt::UNREADABLE;
use einmal::__private::{
    Exclusions, describe_held_by_redrive, describe_overlapping_redrives, describe_overtaken, old_keys,
    parked_again, remove_old_doubts,
};
use einmal::operator::{
    Group, KeyHistory, Operator, OperatorError, Preview, Redrive, RedriveOptions, Selection, Started,
};
use einmal::{DedupKey, MessageId, Timestamp};
use serde::Serialize;

pub(crate) use self::follow::DETACHED_HINT;
pub(crate) use self::status::{describe, table};
use crate::args::GlobalArgs;
use crate::confirm::ConfirmArgs;
use crate::dead_letters;
use crate::exit::Exit;
use crate::filter::FilterArgs;
use crate::output::{errln, json, outln};
use crate::store::{self, Store};
use crate::text::{self, shell_word};

#[derive(Debug, clap::Args)]
pub(crate) struct RedriveArgs {
    #[command(subcommand)]
    command: Option<Command>,
    /// Check every selected dead letter, show what would happen, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// The maximum runs per second, after a ramp-up of 3 runs at 1 per second and 20 runs at 10 per second.
    #[arg(long, value_name = "N", default_value_t = RedriveOptions::default().rate, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    rate: u32,
    /// Halt when more than this percentage of the messages fails again.
    #[arg(long, value_name = "PERCENT", default_value_t = RedriveOptions::default().max_failed, value_parser = parse_percent)]
    max_failed: u8,
    /// The message ID to assign to a single dead letter that has none of its own (reason bad_id or conflict).
    #[arg(long = "as", value_name = "ID", allow_hyphen_values = true, value_parser = |id: &str| MessageId::new(id))]
    as_id: Option<MessageId>,
    /// Run a single dead letter with the bytes of this file as its payload. The original is archived.
    #[arg(long, value_name = "FILE")]
    replace_payload: Option<PathBuf>,
    /// Also run messages whose time to live has ended. By default, they are skipped.
    #[arg(long)]
    include_expired: bool,
    /// Also run dead letters that have made a job through `on_dead_letter`. By default, they are skipped, because that
    /// job may have undone their finished steps, which do not run again.
    #[arg(long)]
    include_hooked: bool,
    /// Also run dead letters that `collect` imported without a record of their ID. By default, they are left out,
    /// because they may be the broker's copies of dead letters that were redriven long ago, and would run again.
    #[arg(long)]
    include_unrecorded: bool,
    /// Call the steps again that have been in doubt for longer than their provider remembers a key. A call that did
    /// take effect is then repeated.
    #[arg(long, conflicts_with = "as_id")]
    call_again: bool,
    /// Start the redrive, and exit without waiting for it to end.
    #[arg(long)]
    detach: bool,
    #[command(flatten)]
    confirmation: ConfirmArgs,
    #[command(flatten)]
    filter: FilterArgs,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Show the progress of redrives.
    Status {
        /// Show only this redrive.
        id: Option<String>,
        /// Wait until the redrives end. The exit code then reports their result.
        #[arg(long)]
        wait: bool,
    },
    /// Stop redrives. Messages that are in flight still run.
    Stop {
        /// Stop only this redrive.
        id: Option<String>,
        #[command(flatten)]
        confirmation: ConfirmArgs,
    },
}

fn parse_percent(text: &str) -> Result<u8, &'static str> {
    text.trim_end_matches('%')
        .parse()
        .ok()
        .filter(|parse_percent| *parse_percent <= 100)
        .ok_or("must be from 0 to 100")
}

/// The JSON output of `einmal redrive`.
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
            // Ignoring these flags would be dangerous: `redrive --scope a stop` would stop the redrives of all
            // scopes, and `redrive --dry-run stop` would really stop them.
            Some(_)
                if args.dry_run
                    || args.replace_payload.is_some()
                    || args.filter.filter(false)? != Default::default()
                    || args.filter.content() != Default::default() =>
            {
                Err(anyhow!(
                    "status and stop accept a redrive ID, but no filters, --replace-payload or --dry-run"
                ))
            }
            Some(Command::Status { id, wait }) => status::status(global, store, id.as_deref(), *wait).await,
            Some(Command::Stop { id, confirmation }) => {
                status::stop(global, store, id.as_deref(), confirmation).await
            }
            None => {
                let mut output = RedriveOutput::default();
                let exit = redrive(global, args, store, &mut output).await?;
                match (global.json, args.dry_run) {
                    (true, true) => json(&output.preview)?,
                    (true, false) => json(&output)?,
                    (false, _) => {
                        // The prompt has just named the errors.
                        output.redrives.iter_mut().for_each(|redrive| redrive.what = None);
                        table(&output.redrives, store.operator.now()).print()?;
                    }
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
    let filter = crate::scope::resolve_filter(&store.operator, args.filter.filter(false)?).await?;
    let options = RedriveOptions {
        rate: args.rate,
        max_failed: args.max_failed,
        as_id: args.as_id.clone(),
        include_expired: args.include_expired,
        include_hooked: args.include_hooked,
        include_unrecorded: args.include_unrecorded,
    };
    let selection = store.operator.matching(args.filter.content()).select(&filter).await?;
    if selection.is_empty() {
        return dead_letters::explain_no_match(store, &filter).await.map(|()| Exit::NotDone);
    }
    let correction = args.replace_payload.as_deref().map(payload::read).transpose()?;
    let replacement = match &correction {
        Some(correction) => Some(payload::prepare(&store.operator, &selection, correction).await?),
        None => None,
    };
    // Scripts compare the counts in the JSON output, so only a person gets an estimate.
    let preview = preview(&store.operator, &selection, &options, args.dry_run || global.json).await;
    let (preview, sample) = preview.map_err(|error| match error {
        OperatorError::Invalid(_) => {
            anyhow!(
                "--as needs exactly one dead letter whose ID is missing or in conflict: select it with --dead-letter"
            )
        }
        error => error.into(),
    })?;
    output.preview = preview;
    let Preview { run, run_as_new, answered, id_reused, resent, foreign, needs_id, .. } = output.preview;
    let may_run = run + run_as_new + output.preview.in_doubt + foreign + needs_id;
    let mut order_warnings = Vec::new();
    if may_run + resent > 0 {
        order_warnings.extend(describe_held_by_redrive(&store.operator, &selection).await?);
        order_warnings.extend(describe_overtaken(&store.operator, &selection).await?);
    }
    let preview = format!(
        "Store: {}\n{} selected:\n{}\nWhat will happen{}:\n{}{}",
        store.name,
        text::count_dead_letters(selection.len()),
        dead_letters::describe_errors(&selection),
        sample
            .map(|count| format!(" (estimated from {count} of them; --dry-run checks all)"))
            .unwrap_or_default(),
        describe_preview(&output.preview, args.call_again),
        order_warnings.iter().flat_map(|warning| ["\n", warning]).collect::<String>()
    );
    match (args.dry_run, global.json) {
        (true, true) => {}
        (true, false) => outln!("{preview}"),
        (false, _) => errln!("{preview}"),
    }
    if args.as_id.is_some() {
        errln!("Under a new ID, the handler runs all its steps, with new downstream keys.");
    }
    if let Some(file) = &args.replace_payload {
        let file = text::sanitize(&*file.to_string_lossy());
        errln!("The payload is replaced with that in {file}, and the original is archived.");
    }
    for warning in describe_overlapping_redrives(&store.operator, &selection).await? {
        errln!("{}", text::sanitize(warning));
    }
    let mut pauses = store.operator.pauses().await?;
    pauses.retain(|pause| selection.groups().iter().any(|group| pause.holds_queue(&group.example.queue)));
    for pause in &pauses {
        errln!("{}", follow::describe_pause(pause));
    }
    if args.dry_run {
        errln!("Dry run: nothing was changed.");
        return Ok(Exit::Success);
    }
    // A correction that does not run would only look like a different message with the same ID.
    let may_be_removed = if replacement.is_some() { 0 } else { answered + id_reused };
    if may_run + may_be_removed + resent == 0 && sample.is_none() {
        errln!("None of them can be redriven. Nothing was changed.");
        return Ok(Exit::NotDone);
    }
    if may_run > 0 {
        errln!(
            "The redrive starts slowly, ramps up to {} per second, and halts when more than {} % fail again.",
            args.rate,
            args.max_failed
        );
    }
    if !store.confirm(global, &args.confirmation, "Redrive them?").await? {
        return Ok(Exit::NotDone);
    }
    let actor = args.confirmation.audit.actor();
    let selection = match replacement {
        Some(replacement) => replacement.store(&store.operator, &actor).await?,
        None => selection,
    };
    if args.call_again {
        remove_old_doubts(&store.operator, &selection, &options, &actor).await?;
    }
    output.started = store.operator.redrive(&selection, &options, &actor).await?;
    let Started { redrives: ids, resent, left, unrecorded, .. } = &output.started;
    if *resent > 0 {
        errln!("Returned {} to the outbox.", text::count_dead_letters(resent));
    }
    ids.iter().for_each(|id| errln!("Started redrive {id}."));
    output.redrives = store.operator.redrives().await?;
    output.redrives.retain(|redrive| ids.contains(&redrive.id));
    // Following a paused redrive would block the terminal that the operator needs for `resume`.
    pauses = store.operator.pauses().await?;
    pauses.retain(|pause| output.redrives.iter().any(|redrive| pause.holds_queue(&redrive.queue)));
    let exit = if args.detach {
        errln!("{DETACHED_HINT}");
        Exit::Success
    } else if !pauses.is_empty() {
        pauses.iter().for_each(|pause| errln!("Next, run `{}`.", crate::pause::resume_command(&pause.scope)));
        errln!("Then follow the redrive with `einmal redrive status --wait`.");
        Exit::Partial
    } else {
        follow::follow(global, store, ids, &mut output.redrives).await?
    };
    if let Some(correction) = &correction
        && let Some(redrive) = output.redrives.first()
    {
        payload::explain(&store.operator, &selection, redrive, correction).await;
    }
    if *left > 0 {
        errln!("Skipped {} that can't be read.", text::count_dead_letters(left));
    }
    if *unrecorded > 0 {
        errln!(
            "Left out {} that `collect` imported without a record. See --include-unrecorded.",
            text::count_dead_letters(unrecorded)
        );
    }
    if needs_id > 0 && output.redrives.iter().any(|redrive| redrive.counts.refused > 0) {
        explain_skipped(&selection, needs_id);
    }
    if id_reused > 0 && output.redrives.iter().any(|redrive| redrive.counts.refused > 0) {
        errln!(
            "A dead letter is skipped if its ID was reused, and the content differs or can't be compared. If it is a \
             separate message, redrive it under a new ID with --dead-letter and --as. Otherwise archive it."
        );
    }
    Ok(if *left + *unrecorded > 0 && exit == Exit::Success { Exit::Partial } else { exit })
}

/// Says why a worker may have skipped the `needs_id` dead letters whose ID is missing or taken.
fn explain_skipped(selection: &Selection, needs_id: u64) {
    let count = |matches: fn(&Group) -> bool| -> u64 {
        selection.groups().iter().filter(|group| matches(group)).map(|group| group.count).sum()
    };
    let conflicts = count(|group| group.reason == "conflict");
    // If a setting would make the payload readable, the error names it after a semicolon.
    let unreadable = count(|group| {
        let error = group.error.as_deref().unwrap_or_default();
        group.reason == "bad_id" && error.starts_with(UNREADABLE) && !error.contains("; ")
    });
    if conflicts > 0 {
        errln!("A conflict is skipped unless it gets a new ID. {}", crate::dead_letters::CONFLICT_ADVICE);
    }
    if unreadable > 0 {
        errln!(
            "A dead letter is skipped if its payload still can't be read. Select it with --dead-letter, and pass \
             a corrected payload with --replace-payload."
        );
    }
    if needs_id > conflicts + unreadable {
        errln!(
            "A dead letter without an ID is skipped if the worker finds no unused ID for it. Redrive again when all \
             workers have the right ID setting, or assign an ID with --dead-letter and --as."
        );
    }
}

/// Returns the preview, and the size of the sample if it is an estimate.
async fn preview(
    operator: &Operator,
    selection: &Selection,
    options: &RedriveOptions,
    must_be_exact: bool,
) -> Result<(Preview, Option<usize>), OperatorError> {
    if must_be_exact {
        return Ok((operator.preview(selection, options).await?, None));
    }
    let estimate = operator.estimate(selection, options).await?;
    Ok((estimate.preview, (!estimate.is_exact).then_some(estimate.checked)))
}

/// The command that runs one message again.
pub(crate) struct Suggestion {
    command: String,
    pub(crate) exclusions: Exclusions,
}

/// Shows the command on an indented line, and then what its flags risk.
impl fmt::Display for Suggestion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "  {}{}", self.command, self.exclusions.flags())?;
        self.exclusions.warning().map_or(Ok(()), |warning| write!(f, "\n{warning}"))
    }
}

/// Returns the command that runs the message with `key` again, if it has a dead letter that can be redriven.
pub(crate) fn suggest_command(key: &DedupKey, history: &KeyHistory, now: Timestamp) -> Option<Suggestion> {
    let id = history.redrivable.as_ref()?;
    let dead_letter = history.letters.iter().find(|found| found.id == *id && !found.is_archived)?;
    let (flag, value) =
        if history.letters.len() == 1 { ("--id", key.id().as_str()) } else { ("--dead-letter", &**id) };
    let command =
        format!("einmal redrive --scope {} {flag} {}", shell_word(key.scope().as_str()), shell_word(value));
    Some(Suggestion { command, exclusions: Exclusions::new(dead_letter, now) })
}

/// Describes the preview with one line for each category of dead letters. Empty categories are omitted, except for
/// "will run".
fn describe_preview(preview: &Preview, calls_again: bool) -> String {
    let Preview { run, run_as_new, answered, refused, foreign, needs_id, unreadable, resent, gone, .. } =
        *preview;
    let in_doubt = match calls_again {
        true => {
            "will call a step again whose key the provider may have forgotten, which can repeat its effect"
        }
        false => {
            "will be parked: a step has been in doubt for longer than its provider remembers a key, so run `einmal \
             complete-step` for the calls that took effect, and pass --call-again for the rest"
        }
    };
    let meanings = [
        (run - parked_again(preview), "will run"),
        (
            parked_again(preview),
            "will be parked again, unless the handler now uses `run_or_recover`: a step that must not repeat was \
             interrupted, so force only the IDs for which it had no effect",
        ),
        (preview.in_doubt, in_doubt),
        (
            run_as_new,
            "will run as new: the store has no record of the ID, so unless you have assigned a new ID, the message may \
             have been completed in the meantime",
        ),
        (answered, "will be removed without running: the message is already completed"),
        (
            preview.id_reused,
            "will be skipped, or removed if a worker finds the same content: the ID has been used again",
        ),
        (
            refused,
            "will be skipped: the message is already being processed or has a newer dead letter, or its ID is in use (see `einmal get`)",
        ),
        (
            foreign,
            "came from the broker or another program: a worker will extract the ID, and run \
             the message unless it is completed",
        ),
        (
            needs_id,
            "will run only if a worker now finds a new ID: the ID is missing or used by a different message",
        ),
        (
            preview.expired,
            "will be skipped: the message has expired, and runs only with --include-expired. If it holds its key, archive it",
        ),
        (
            preview.hooked,
            "will be skipped: the consumer's `on_dead_letter` job may have undone its steps, so it runs only with \
             --include-hooked. A key that it holds stays held until you pass that flag or archive it",
        ),
        (
            preview.unrecorded,
            "will be left out: `collect` found no record of the ID, so the message may have been redriven long ago. \
             Archive it, or pass --include-unrecorded if it has never been completed",
        ),
        (unreadable, "will be skipped: the dead letter can't be read"),
        (resent, "will be resent through the outbox, without a rate limit"),
        (gone, "will be skipped: someone else has just redriven or archived the dead letter"),
    ];
    let shown = meanings
        .iter()
        .enumerate()
        .filter(|(index, (count, _))| *count > 0 || (*index == 0 && resent + foreign + needs_id == 0));
    let mut lines: Vec<_> = shown.map(|(_, (count, meaning))| format!("{count:>7} {meaning}")).collect();
    if let count @ 1.. = old_keys(preview) {
        lines.push(format!(
            "Older than `key_lifetime`, and without steps: {count} of those that will run. Providers may have \
             forgotten their idempotency keys, so a call that took effect under `downstream_key` can take effect again."
        ));
    }
    lines.join("\n")
}
