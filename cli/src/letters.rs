//! `dead-letters`: by group, or one by one.

use anyhow::{Result, bail};
use einmal::operator::{Filter, Group, Letter, Queue};
use einmal::{Delivery, Timestamp};
use serde::Serialize;

use crate::args::Global;
use crate::ask::ActorArgs;
use crate::exit::Exit;
use crate::filter::FilterArgs;
use crate::output::{json, remark, say};
use crate::store::{self, Store};
use crate::table::Table;
use crate::text::{self, safe, safe_within, when};

/// Of a payload, for people. JSON has it whole.
const LONGEST_PAYLOAD: usize = 4_096;

#[derive(Debug, clap::Args)]
pub(crate) struct LettersArgs {
    /// Single letters in place of groups: 100, unless --limit is given.
    #[arg(long)]
    list: bool,
    /// Single letters with their payloads and headers: 10, unless --limit is given. It is written to the audit log.
    #[arg(long)]
    payload: bool,
    /// Those in the archive.
    #[arg(long)]
    archived: bool,
    #[command(flatten)]
    by: ActorArgs,
    #[command(flatten)]
    filter: FilterArgs,
}

/// A store without a queue would look like one without letters.
pub(crate) fn check_queue(store: &Store) -> Result<()> {
    if !store.operator.has_queue() {
        bail!(
            "{} has no queue, and so keeps no letters and no audit log: it needs `Placement::OneNode`",
            store.name
        );
    }
    Ok(())
}

/// Says why `filter` has found nothing.
pub(crate) async fn say_none(store: &Store, filter: &Filter) -> Result<()> {
    let (overview, name) = (store.operator.overview().await?, &store.name);
    let dead: u64 = overview.queues.iter().flat_map(|queue| queue.dead_letters.values()).sum();
    match (filter.archived, overview.archived, dead) {
        (true, 0, _) => remark!("The archive of {name} is empty."),
        (true, all, _) => remark!("No letter matches. The archive of {name} has {all}."),
        (false, 0, 0) => remark!(
            "There are no dead letters in {name}.\nA broker's worker keeps them there with `.keep_letters()` in its settings. \
             `einmal collect` brings in those that only a topic or queue has."
        ),
        (false, archived, 0) => remark!("There are no dead letters in {name}. Its archive has {archived}."),
        (false, archived, all) => {
            let of_queue = |queue: &Queue| {
                let reasons = queue.dead_letters.keys().map(String::as_str).collect::<Vec<_>>().join(", ");
                format!("{} ({reasons})", queue.name.strip_prefix("consumer:").unwrap_or(&queue.name))
            };
            let queues = overview.queues.iter().filter(|queue| !queue.dead_letters.is_empty());
            let queues = safe(queues.map(of_queue).collect::<Vec<_>>().join(", "));
            remark!("No letter matches. There are {all} in {name}, of {queues}.");
            if archived > 0 {
                remark!("Its archive has {archived} more: see `dead-letters --archived`.");
            }
            remark!("`einmal collect` brings in those that only a topic or queue has.");
        }
    }
    Ok(())
}

pub(crate) async fn run(global: &Global, args: &LettersArgs) -> Result<Exit> {
    let filter = args.filter.filter(args.archived)?;
    let work = async |store: &mut Store| {
        check_queue(store)?;
        let is_empty = if args.list || args.payload {
            one_by_one(global, args, &filter, store).await?
        } else {
            let groups = store.operator.groups(&filter).await?;
            if global.json {
                json(&groups)?
            } else {
                of_groups(&groups, store.operator.now()).print()?
            }
            groups.is_empty()
        };
        if is_empty { say_none(store, &filter).await } else { Ok(()) }
    };
    store::with(global, work).await.map(|()| Exit::Done)
}

fn id_of(letter: &Letter) -> &str {
    letter.key.as_ref().map_or("", |key| key.id().as_str())
}

fn of_groups(groups: &[Group], now: Timestamp) -> Table<8> {
    let cells = |group: &Group| {
        [
            group.id.as_deref().unwrap_or("(others)"),
            &group.count.to_string(),
            &group.scope,
            &group.reason,
            &when(group.first_at, now),
            &when(group.last_at, now),
            id_of(&group.example),
            group.example.error.as_deref().unwrap_or_default(),
        ]
        .map(str::to_owned)
    };
    Table::new(
        ["GROUP", "COUNT", "SCOPE", "REASON", "FIRST", "LAST", "EXAMPLE", "ERROR"],
        groups.iter().map(cells),
    )
}

pub(crate) fn table(letters: &[Letter], now: Timestamp) -> Table<8> {
    let cells = |letter: &Letter| {
        [
            letter.id.get(..12).unwrap_or(&letter.id),
            &letter.scope,
            id_of(letter),
            &letter.reason,
            &when(letter.at, now),
            &if letter.redrives > 0 { letter.redrives.to_string() } else { String::new() },
            if letter.is_archived { "yes" } else { "" },
            letter.error.as_deref().unwrap_or_default(),
        ]
        .map(str::to_owned)
    };
    Table::new(
        ["LETTER", "SCOPE", "ID", "REASON", "GIVEN UP", "REDRIVES", "ARCHIVED", "ERROR"],
        letters.iter().map(cells),
    )
}

/// Whether there was none.
async fn one_by_one(global: &Global, args: &LettersArgs, filter: &Filter, store: &Store) -> Result<bool> {
    let (most, now) = (filter.limit.unwrap_or(if args.payload { 10 } else { 100 }), store.operator.now());
    let letters = store.operator.letters(filter, most).await?;
    if args.payload
        && let [first, rest @ ..] = &letters[..]
    {
        // Before anything is shown: a look that can't be written down is not allowed.
        let (what, key) = (format!("payloads of {}", text::letters(letters.len())), first.key.as_ref());
        store.operator.record(&args.by.actor(), "view", what, key.filter(|_| rest.is_empty())).await?;
    }
    match (global.json, args.payload) {
        (true, true) => json(&letters.iter().map(Opened::of).collect::<Vec<_>>())?,
        (true, false) => json(&letters)?,
        (false, true) => letters.iter().try_for_each(|letter| open(letter, now))?,
        (false, false) => table(&letters, now).print()?,
    }
    let bytes: usize = letters.iter().flat_map(|letter| &letter.delivery).map(Delivery::size).sum();
    if letters.len() < most && bytes > 64 << 20 {
        remark!(
            "These are the first {}: no more than 64 MiB are read at once. Narrow the filter.",
            letters.len()
        );
    } else if letters.len() == most && filter.limit.is_none() {
        remark!("These are the first {most}. For more, give --limit.");
    }
    Ok(letters.is_empty())
}

fn open(letter: &Letter, now: Timestamp) -> Result<()> {
    table(std::slice::from_ref(letter), now).print()?;
    let facts = [("error", &letter.error), ("before", &letter.failed_before), ("from", &letter.position)];
    for (name, value) in facts.into_iter().filter_map(|(name, value)| Some((name, value.as_ref()?))) {
        say!("  {name:<9}{}", safe(value));
    }
    let Some(delivery) = &letter.delivery else {
        say!("  Its message can't be read.\n");
        return Ok(());
    };
    if let Some(key) = delivery.key() {
        say!("  key      {}", safe(key));
    }
    for (name, value) in delivery.headers() {
        say!(
            "  header   {}{}",
            safe(&**name),
            value.as_ref().map(|value| format!("={}", safe(value))).unwrap_or_default()
        );
    }
    say!(
        "  payload  {}\n",
        delivery.payload().map_or("(none)".to_owned(), |bytes| safe_within(bytes, LONGEST_PAYLOAD))
    );
    Ok(())
}

/// A letter with its message, for scripts.
#[derive(Serialize)]
struct Opened<'a> {
    #[serde(flatten)]
    letter: &'a Letter,
    message_key: Option<Content<'a>>,
    headers: Vec<(&'a str, Option<Content<'a>>)>,
    payload: Option<Content<'a>>,
}

/// Bytes as `{"text": …}`, or as `{"hex": …}` where they are no UTF-8.
#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
enum Content<'a> {
    Text(&'a str),
    Hex(String),
}

impl<'a> Content<'a> {
    fn of(bytes: &'a impl AsRef<[u8]>) -> Self {
        let hex = |_| Self::Hex(bytes.as_ref().iter().map(|byte| format!("{byte:02x}")).collect());
        str::from_utf8(bytes.as_ref()).map_or_else(hex, Self::Text)
    }
}

impl<'a> Opened<'a> {
    fn of(letter: &'a Letter) -> Self {
        let delivery = letter.delivery.as_ref();
        let headers = delivery.into_iter().flat_map(Delivery::headers);
        Self {
            letter,
            message_key: delivery.and_then(Delivery::key).map(Content::of),
            headers: headers.map(|(name, value)| (&**name, value.as_ref().map(Content::of))).collect(),
            payload: delivery.and_then(Delivery::payload).map(Content::of),
        }
    }
}
