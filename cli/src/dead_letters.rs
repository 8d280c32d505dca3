//! `einmal dead-letters`: shows dead letters in groups, as a list, or with their payloads.

use anyhow::{Result, bail};
use einmal::operator::{DeadLetterInfo, Filter, Group, Queue};
use einmal::{Delivery, Timestamp};
use serde::Serialize;

use crate::args::GlobalArgs;
use crate::confirm::ActorArgs;
use crate::exit::Exit;
use crate::filter::FilterArgs;
use crate::output::{errln, json, outln};
use crate::store::{self, Store};
use crate::table::Table;
use crate::text::{self, relative_time, sanitize, sanitize_with_limit};

/// The number of payload bytes that text output shows. JSON output has the whole payload.
const MAX_PAYLOAD_SHOWN: usize = 4_096;

#[derive(Debug, clap::Args)]
pub(crate) struct DeadLettersArgs {
    /// List individual dead letters instead of groups. The default --limit is 100.
    #[arg(long)]
    list: bool,
    /// Show individual dead letters with their payloads and headers. The default --limit is 10. The access is
    /// recorded in the audit log.
    #[arg(long)]
    payload: bool,
    /// Show archived dead letters instead.
    #[arg(long)]
    archived: bool,
    #[command(flatten)]
    audit: ActorArgs,
    #[command(flatten)]
    filter: FilterArgs,
}

/// Fails if the store has no queue, which is the part of a store that holds dead letters and the audit log. Such a
/// store would otherwise appear to have no dead letters.
pub(crate) fn check_queue(store: &Store) -> Result<()> {
    if !store.operator.has_queue() {
        bail!(
            "{} has no queue, so it stores no dead letters and no audit log: it needs `Placement::OneNode`",
            store.name
        );
    }
    Ok(())
}

/// Explains why `filter` matched nothing, and where else the dead letters may be.
pub(crate) async fn explain_no_match(store: &Store, filter: &Filter) -> Result<()> {
    let (overview, name) = (store.operator.overview().await?, &store.name);
    let total: u64 = overview.queues.iter().flat_map(|queue| queue.dead_letters.values()).sum();
    match (filter.archived, overview.archived, total) {
        (true, 0, _) => errln!("The archive of {name} is empty."),
        (true, all, _) => errln!("No dead letter matches. The archive of {name} has {all}."),
        (false, 0, 0) => errln!(
            "There are no dead letters in {name}.\nA Kafka or RabbitMQ worker stores them only in a `Service`, or if its settings \
             include `.store_dead_letters()`. \
             Run `einmal collect` to import dead letters from a topic or queue."
        ),
        (false, archived, 0) => errln!("There are no dead letters in {name}. Its archive has {archived}."),
        (false, archived, all) => {
            let describe_queue = |queue: &Queue| {
                let reasons = queue.dead_letters.keys().map(String::as_str).collect::<Vec<_>>().join(", ");
                format!("{} ({reasons})", queue.name.strip_prefix("consumer:").unwrap_or(&queue.name))
            };
            let queues = overview.queues.iter().filter(|queue| !queue.dead_letters.is_empty());
            let queues = sanitize(queues.map(describe_queue).collect::<Vec<_>>().join(", "));
            errln!("No dead letter matches. The total in {name} is {all}, from {queues}.");
            if archived > 0 {
                errln!("Its archive has {archived} more: see `dead-letters --archived`.");
            }
            errln!("Run `einmal collect` to import dead letters from a topic or queue.");
        }
    }
    Ok(())
}

pub(crate) async fn run(global: &GlobalArgs, args: &DeadLettersArgs) -> Result<Exit> {
    let filter = args.filter.filter(args.archived)?;
    let work = async |store: &mut Store| {
        check_queue(store)?;
        let is_empty = if args.list || args.payload {
            list(global, args, &filter, store).await?
        } else {
            let groups = store.operator.groups(&filter).await?;
            if global.json {
                json(&groups)?
            } else {
                group_table(&groups, store.operator.now()).print()?
            }
            groups.is_empty()
        };
        if is_empty { explain_no_match(store, &filter).await } else { Ok(()) }
    };
    store::with_store(global, work).await.map(|()| Exit::Success)
}

fn message_id(dead_letter: &DeadLetterInfo) -> &str {
    dead_letter.key.as_ref().map_or("", |key| key.id().as_str())
}

fn group_table(groups: &[Group], now: Timestamp) -> Table<8> {
    let cells = |group: &Group| {
        [
            group.id.as_deref().unwrap_or("(others)"),
            &group.count.to_string(),
            &group.scope,
            &group.reason,
            &relative_time(group.first_at, now),
            &relative_time(group.last_at, now),
            message_id(&group.example),
            group.example.error.as_deref().unwrap_or_default(),
        ]
        .map(str::to_owned)
    };
    Table::new(
        ["GROUP", "COUNT", "SCOPE", "REASON", "FIRST", "LAST", "EXAMPLE", "ERROR"],
        groups.iter().map(cells),
    )
}

pub(crate) fn table(dead_letters: &[DeadLetterInfo], now: Timestamp) -> Table<8> {
    let cells = |dead_letter: &DeadLetterInfo| {
        [
            dead_letter.id.get(..12).unwrap_or(&dead_letter.id),
            &dead_letter.scope,
            message_id(dead_letter),
            &dead_letter.reason,
            &relative_time(dead_letter.at, now),
            &if dead_letter.redrives > 0 { dead_letter.redrives.to_string() } else { String::new() },
            if dead_letter.is_archived { "yes" } else { "" },
            dead_letter.error.as_deref().unwrap_or_default(),
        ]
        .map(str::to_owned)
    };
    Table::new(
        ["DEAD LETTER", "SCOPE", "ID", "REASON", "FAILED", "REDRIVES", "ARCHIVED", "ERROR"],
        dead_letters.iter().map(cells),
    )
}

/// Prints individual dead letters, and returns `true` if there were none.
async fn list(global: &GlobalArgs, args: &DeadLettersArgs, filter: &Filter, store: &Store) -> Result<bool> {
    let (limit, now) = (filter.limit.unwrap_or(if args.payload { 10 } else { 100 }), store.operator.now());
    let dead_letters = store.operator.dead_letters(filter, limit).await?;
    if args.payload
        && let [first, rest @ ..] = &dead_letters[..]
    {
        // Write the audit entry first, so that no payload is shown unless the access is recorded.
        let (description, key) =
            (format!("payloads of {}", text::count_dead_letters(dead_letters.len())), first.key.as_ref());
        store
            .operator
            .record(&args.audit.actor(), "view", description, key.filter(|_| rest.is_empty()))
            .await?;
    }
    match (global.json, args.payload) {
        (true, true) => json(&dead_letters.iter().map(DeadLetterWithMessage::new).collect::<Vec<_>>())?,
        (true, false) => json(&dead_letters)?,
        (false, true) => {
            dead_letters.iter().try_for_each(|dead_letter| print_with_payload(dead_letter, now))?
        }
        (false, false) => table(&dead_letters, now).print()?,
    }
    let bytes: usize =
        dead_letters.iter().flat_map(|dead_letter| &dead_letter.delivery).map(Delivery::size).sum();
    if dead_letters.len() < limit && bytes > 64 << 20 {
        errln!(
            "Showing the first {}, because a listing reads at most 64 MiB. Narrow the filter.",
            dead_letters.len()
        );
    } else if dead_letters.len() == limit && filter.limit.is_none() {
        errln!("Showing the first {limit}. Pass --limit to see more.");
    }
    Ok(dead_letters.is_empty())
}

fn print_with_payload(dead_letter: &DeadLetterInfo, now: Timestamp) -> Result<()> {
    table(std::slice::from_ref(dead_letter), now).print()?;
    let fields = [
        ("error", &dead_letter.error),
        ("before", &dead_letter.failed_before),
        ("from", &dead_letter.position),
    ];
    for (name, value) in fields.into_iter().filter_map(|(name, value)| Some((name, value.as_ref()?))) {
        outln!("  {name:<9}{}", sanitize(value));
    }
    let Some(delivery) = &dead_letter.delivery else {
        outln!("  Its message can't be read.\n");
        return Ok(());
    };
    if let Some(key) = delivery.key() {
        outln!("  key      {}", sanitize(key));
    }
    for (name, value) in delivery.headers() {
        outln!(
            "  header   {}{}",
            sanitize(&**name),
            value.as_ref().map(|value| format!("={}", sanitize(value))).unwrap_or_default()
        );
    }
    outln!(
        "  payload  {}\n",
        delivery.payload().map_or("(none)".to_owned(), |bytes| sanitize_with_limit(bytes, MAX_PAYLOAD_SHOWN))
    );
    Ok(())
}

/// The JSON form of a dead letter together with its message.
#[derive(Serialize)]
struct DeadLetterWithMessage<'a> {
    #[serde(flatten)]
    dead_letter: &'a DeadLetterInfo,
    message_key: Option<Content<'a>>,
    headers: Vec<(&'a str, Option<Content<'a>>)>,
    payload: Option<Content<'a>>,
}

/// Bytes, serialized as `{"text": …}` if they are valid UTF-8, and as `{"hex": …}` otherwise.
#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
enum Content<'a> {
    Text(&'a str),
    Hex(String),
}

impl<'a> Content<'a> {
    fn new(bytes: &'a impl AsRef<[u8]>) -> Self {
        let hex = |_| Self::Hex(bytes.as_ref().iter().map(|byte| format!("{byte:02x}")).collect());
        str::from_utf8(bytes.as_ref()).map_or_else(hex, Self::Text)
    }
}

impl<'a> DeadLetterWithMessage<'a> {
    fn new(dead_letter: &'a DeadLetterInfo) -> Self {
        let delivery = dead_letter.delivery.as_ref();
        let headers = delivery.into_iter().flat_map(Delivery::headers);
        Self {
            dead_letter,
            message_key: delivery.and_then(Delivery::key).map(Content::new),
            headers: headers.map(|(name, value)| (&**name, value.as_ref().map(Content::new))).collect(),
            payload: delivery.and_then(Delivery::payload).map(Content::new),
        }
    }
}
