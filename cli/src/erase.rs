//! `einmal erase`: finds a customer's data in the whole store, asks for confirmation, and removes it.

mod files;

use anyhow::Result;
use einmal::operator::{Erasure, ErasureReport, Obstacle};

use crate::args::GlobalArgs;
use crate::confirm::ConfirmArgs;
use crate::exit::Exit;
use crate::output::{errln, json, outln};
use crate::store::{self, Store};
use crate::text::sanitize;

// Not `Debug`, because the texts are personal data.
#[derive(clap::Args)]
pub(crate) struct EraseArgs {
    /// Erase whatever contains any of these texts as a whole word, ignoring case and escapes. Quote a text that has
    /// spaces.
    #[arg(required_unless_present = "record_key")]
    text: Vec<String>,
    /// Erase the messages that have this record key or ordering key, with its case. The flag can be repeated.
    #[arg(long, alias = "key", value_name = "KEY", allow_hyphen_values = true)]
    record_key: Vec<String>,
    /// Also match within longer words, so that cus_42 matches cus_421.
    #[arg(long)]
    within_words: bool,
    /// Also cancel the matching jobs, outbox messages and retrying or held messages, instead of reporting that they remain.
    #[arg(long)]
    cancel_pending: bool,
    /// Also erase the other events that came in one message with a match, even if they are other people's.
    #[arg(long)]
    whole_messages: bool,
    /// Show what would be erased, and change nothing.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    confirmation: ConfirmArgs,
}

impl EraseArgs {
    fn erasure(&self) -> Erasure {
        let erasure = Erasure::default().within_words(self.within_words).cancel_pending(self.cancel_pending);
        let erasure = erasure.whole_messages(self.whole_messages);
        let erasure = self.text.iter().map(String::as_str).fold(erasure, Erasure::text);
        self.record_key.iter().map(String::as_str).fold(erasure, Erasure::record_key)
    }
}

pub(crate) async fn run(global: &GlobalArgs, args: &EraseArgs) -> Result<Exit> {
    let erasure = args.erasure();
    let actor = args.confirmation.audit.actor();
    let work = async |store: &mut Store| {
        errln!("Store: {}\nSearching the whole store.", store.name);
        if !args.dry_run && !store.holds_files() {
            // Workers store their current errors only on request.
            store.operator.workers().await?;
        }
        let preview = store.operator.preview_erasure(&erasure).await?;
        if preview.changes() + preview.remaining == 0 {
            print(global, "Nothing matches.", &preview)?;
            return finish_earlier_erasure(global, args, store).await;
        }
        if args.dry_run {
            return print(global, "Dry run: this would be erased.", &preview).map(|()| Exit::Success);
        }
        if !args.confirmation.yes {
            errln!("{}", describe("About to erase the following. This can't be undone.", &preview));
        }
        if !store.confirm(global, &args.confirmation, "Erase it?").await? {
            return Ok(Exit::NotDone);
        }
        let report = tokio::select! {
            biased;
            Ok(()) = second_interrupt() => return Ok(Exit::Interrupted),
            report = store.operator.erase(&erasure, &actor) => report?,
        };
        print(global, if report.remaining == 0 { "Erased:" } else { "The erasure is incomplete." }, &report)?;
        let exit = files::remove_erased_bytes(global, store).await?;
        errln!("Backups, brokers and logs can still have the data: see docs/operations/erasing.md.");
        Ok(if exit == Exit::Success && report.remaining > 0 { Exit::Partial } else { exit })
    };
    store::with_store(global, work).await
}

/// The files of an embedded store can have data that no longer matches, as after an erasure beside a running service.
async fn finish_earlier_erasure(global: &GlobalArgs, args: &EraseArgs, store: &mut Store) -> Result<Exit> {
    if args.dry_run || store.directory.is_none() {
        return Ok(Exit::NotDone);
    }
    if !store.holds_files() {
        errln!("{}", files::STILL_RUNNING);
        return Ok(Exit::NotDone);
    }
    let question = "Rewrite the store's files, which can still have data that was erased earlier?";
    if !store.confirm(global, &args.confirmation, question).await? {
        return Ok(Exit::NotDone);
    }
    files::remove_erased_bytes(global, store).await
}

async fn second_interrupt() -> std::io::Result<()> {
    tokio::signal::ctrl_c().await?;
    errln!("Stopping now could leave a message without its outcome. Press Ctrl-C again to stop anyway.");
    tokio::signal::ctrl_c().await
}

fn print(global: &GlobalArgs, title: &str, report: &ErasureReport) -> Result<()> {
    if global.json {
        json(report)?;
    } else {
        outln!("{}", describe(title, report));
    }
    Ok(())
}

fn describe(title: &str, report: &ErasureReport) -> String {
    let counts = [
        (report.dead_letters, "dead letter is", "dead letters are", "deleted"),
        (report.originals, "original of several events is", "originals of several events are", "deleted"),
        (report.cancelled, "waiting job or message is", "waiting jobs and messages are", "cancelled"),
        (report.released, "held message is", "held messages are", "released, and will run out of order"),
        (
            report.outcomes,
            "outcome loses its",
            "outcomes lose their",
            "result or error; duplicates are still detected",
        ),
        (report.steps, "step is", "steps are", "removed, and would run again with the message"),
        (
            report.forgotten,
            "ID contains the text and is",
            "IDs contain the text and are",
            "forgotten; duplicates will run again",
        ),
        (
            report.log_entries,
            "audit entry, redrive, pause or worker report is",
            "audit entries, redrives, pauses and worker reports are",
            "redacted",
        ),
        (
            report.within_words,
            "place has",
            "places have",
            "the text only within a longer word, and will stay",
        ),
        (
            report.unchecked,
            "message or result is",
            "messages and results are",
            "compressed, and can't be searched",
        ),
        (
            report.remaining,
            "match remains",
            "matches remain",
            "for the reasons below, so repeat the command later",
        ),
    ];
    let mut lines = vec![title.to_owned()];
    for (count, one, many, rest) in counts.into_iter().filter(|(count, ..)| *count > 0) {
        lines.push(format!("{count:>7} {} {rest}", if count == 1 { one } else { many }));
    }
    let mut examples = Vec::from_iter(&report.examples);
    examples.sort_by_key(|example| example.obstacle.is_some());
    lines.extend(examples.first().map(|_| "The matches include:".to_owned()));
    for example in examples {
        let reason = match example.obstacle {
            None => String::new(),
            Some(obstacle @ Obstacle::Pending) => format!(" remains: {obstacle} with --cancel-pending"),
            Some(obstacle @ Obstacle::SharedMessage) => format!(" remains: {obstacle} with --whole-messages"),
            Some(obstacle) => format!(" remains: {obstacle}"),
        };
        let times = if example.count > 1 { format!("{} × ", example.count) } else { String::new() };
        lines.push(format!("  {times}{}{reason}", sanitize(&example.name)));
    }
    if !report.near_matches.is_empty() {
        lines.push("The near matches, which stay, include:".to_owned());
        lines.extend(report.near_matches.iter().map(|name| format!("  {}", sanitize(name))));
        lines.push(
            "Inspect them with `einmal get --payload`. To erase one, pass its own word or key.".to_owned(),
        );
    }
    if report.within_words > 0 {
        lines.push("To erase all places with a longer word, pass --within-words.".to_owned());
    }
    lines.join("\n")
}
