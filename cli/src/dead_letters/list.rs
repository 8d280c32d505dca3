//! Shows individual dead letters. They are printed as they are read, so that an export of any size fits in memory.

use std::io::{self, IsTerminal};

use anyhow::Result;
use einmal::__private::without_payloads;
use einmal::Delivery;
use einmal::operator::{DeadLetterInfo, DeadLetterKind, Filter, Task, error_chain, error_heading};
use serde::Serialize;

use super::{CONFLICT_ADVICE, DeadLettersArgs};
use crate::args::GlobalArgs;
use crate::message::{self, MessageJson, field};
use crate::output::{JsonArray, errln, is_stdout_closed, outln};
use crate::progress;
use crate::store::Store;
use crate::table::Table;
use crate::text::{self, local_time, sanitize, sanitize_with_limit};

/// A table needs all of its rows to align them, so a longer list is printed as several tables.
const MAX_TABLE_ROWS: usize = 1_000;

const HEADINGS: [&str; 10] = [
    "DEAD LETTER",
    "SCOPE",
    "ID",
    "RECORD KEY",
    "PAYLOAD",
    "REASON",
    "FAILED",
    "REDRIVES",
    "ARCHIVED",
    "ERROR",
];
/// How much of a payload a table shows.
const MAX_LISTED_BYTES: usize = 40;

/// A table omits the columns of the record key and the payload, unless it `shows_content`.
fn cells(dead_letter: &DeadLetterInfo, shows_content: bool) -> [String; 10] {
    let delivery = dead_letter.delivery.as_ref().filter(|_| shows_content);
    let record_key = delivery.and_then(Delivery::key).map(sanitize);
    let payload =
        delivery.and_then(Delivery::payload).map(|bytes| sanitize_with_limit(bytes, MAX_LISTED_BYTES));
    // An outbox message has no key, and its dead letter has the message's ID.
    let sent_id = if dead_letter.kind == DeadLetterKind::Sent { dead_letter.id.as_str() } else { "" };
    [
        short_id(&dead_letter.id),
        &dead_letter.scope,
        dead_letter.key.as_ref().map_or(sent_id, |key| key.id().as_str()),
        &record_key.unwrap_or_default(),
        &payload.unwrap_or_default(),
        &dead_letter.reason,
        &local_time(dead_letter.at),
        &text::blank_if_zero(dead_letter.redrives),
        if dead_letter.is_archived { "yes" } else { "" },
        &error_heading(dead_letter.error.as_deref().unwrap_or_default()),
    ]
    .map(str::to_owned)
}

fn short_id(id: &str) -> &str {
    id.get(..12).unwrap_or(id)
}

/// Prints the dead letters that match `filter`, and returns their number.
pub(super) async fn print(
    global: &GlobalArgs,
    args: &DeadLettersArgs,
    filter: &Filter,
    store: &Store,
) -> Result<usize> {
    let default_limit = (!args.all && filter.limit.is_none()).then_some(if args.payload { 10 } else { 100 });
    let mut filter = Filter { limit: filter.limit.or(default_limit), ..filter.clone() };
    if args.payload {
        filter.limit = Some(record_access(args, &filter, store).await?);
    }
    // On a terminal, the rows themselves show the progress, and a progress line would overwrite them.
    let is_terminal = io::stdout().is_terminal();
    let operator = if args.payload { store.operator.clone() } else { without_payloads(&store.operator) };
    let operator = operator.with_progress(move |progress| {
        if !(is_terminal && matches!(progress.task, Task::Exporting)) {
            progress::report(progress);
        }
    });
    let mut export = operator.export(&filter).await?;
    let mut array = global.json.then(JsonArray::new);
    let mut rows = Vec::new();
    let mut count = 0;
    let mut has_conflict = false;
    while !is_stdout_closed()
        && let Some(dead_letter) = export.next().await?
    {
        count += 1;
        has_conflict |= dead_letter.reason == "conflict" && !dead_letter.is_archived;
        match (&mut array, args.payload) {
            (Some(array), true) => array.push(&DeadLetterWithMessage::new(&dead_letter))?,
            (Some(array), false) => array.push(&dead_letter)?,
            (None, true) if !args.list => print_with_payload(&dead_letter)?,
            (None, _) => rows.push(cells(&dead_letter, args.payload)),
        }
        if rows.len() == MAX_TABLE_ROWS {
            Table::new(HEADINGS, rows.drain(..)).print()?;
        }
    }
    array.map_or_else(|| Table::new(HEADINGS, rows).print(), JsonArray::finish)?;
    if has_conflict && !global.json {
        errln!("\n{CONFLICT_ADVICE}");
    }
    if default_limit == Some(count) {
        errln!("Showing the first {count}. Pass --limit or --all to see more.");
    }
    Ok(count)
}

/// Writes the audit entry that must precede any payload, and returns the number of payloads that it covers.
async fn record_access(args: &DeadLettersArgs, filter: &Filter, store: &Store) -> Result<usize> {
    store.require_write("showing payloads, which is audited,")?;
    // Counting with the index would load all of it into memory.
    let mut export = store.operator.export(filter).await?;
    let mut count = 0;
    let mut only_key = None;
    while let Some(dead_letter) = export.next().await? {
        count += 1;
        only_key = dead_letter.key.filter(|_| count == 1);
    }
    if count > 0 {
        let description = format!("payloads of {}", text::count_dead_letters(count));
        store.operator.record(&args.audit.actor(), "view", description, only_key.as_ref()).await?;
    }
    Ok(count)
}

/// Prints everything about a dead letter except for its message.
pub(crate) fn print_details(dead_letter: &DeadLetterInfo) -> Result<()> {
    let archived = if dead_letter.is_archived { " (archived)" } else { "" };
    outln!("Dead letter {}{archived}", sanitize(short_id(&dead_letter.id)));
    field("reason", &dead_letter.reason)?;
    field("failed", local_time(dead_letter.at))?;
    field("attempts", text::blank_if_zero(dead_letter.attempts))?;
    field("redrives", text::blank_if_zero(dead_letter.redrives))?;
    field("from", dead_letter.position.as_deref().unwrap_or_default())?;
    if dead_letter.error != dead_letter.failed_attempts.last().map(ToString::to_string) {
        field("error", &*error_heading(dead_letter.error.as_deref().unwrap_or_default()))?;
    }
    for attempt in dead_letter.failed_attempts.iter().rev() {
        field(&format!("attempt {}", attempt.attempt), local_time(attempt.at))?;
        for (index, error) in error_chain(&attempt.chain).enumerate() {
            field(if index == 0 { "  error" } else { "  caused by" }, &*error)?;
        }
    }
    field("before redrive", &*error_heading(dead_letter.failed_before.as_deref().unwrap_or_default()))
}

fn print_with_payload(dead_letter: &DeadLetterInfo) -> Result<()> {
    print_details(dead_letter)?;
    field("scope", &dead_letter.scope)?;
    field("message ID", dead_letter.key.as_ref().map_or("", |key| key.id().as_str()))?;
    let Some(delivery) = &dead_letter.delivery else {
        outln!("  Its message can't be read.\n");
        return Ok(());
    };
    message::print(delivery)?;
    outln!("");
    Ok(())
}

/// The JSON form of a dead letter together with its message.
#[derive(Serialize)]
struct DeadLetterWithMessage<'a> {
    #[serde(flatten)]
    dead_letter: &'a DeadLetterInfo,
    #[serde(flatten)]
    message: MessageJson<'a>,
}

impl<'a> DeadLetterWithMessage<'a> {
    fn new(dead_letter: &'a DeadLetterInfo) -> Self {
        Self { dead_letter, message: MessageJson::new(dead_letter.delivery.as_ref()) }
    }
}
