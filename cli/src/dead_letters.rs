//! `einmal dead-letters`: shows dead letters in groups, as a list, or with their payloads.

mod groups;
mod list;

use anyhow::{Result, bail};
use einmal::operator::{Filter, Queue};

pub(crate) use self::groups::describe_errors;
pub(crate) use self::list::print_details;
use crate::args::GlobalArgs;
use crate::confirm::ActorArgs;
use crate::exit::Exit;
use crate::filter::FilterArgs;
use crate::output::{errln, json};
use crate::scope;
use crate::store::{self, Store};
use crate::text::{queue_scope, sanitize};

pub(crate) const CONFLICT_ADVICE: &str = "A conflict's ID was already used for a message with different content: \
    its payload, type, address or envelope differs.\n\
    If it is a resend, as with reordered fields, archive it, and choose what must match with the consumer's \
    `fingerprint` setting. If one event has several keys or topics, set `shared_across_origins`.\n\
    If it corrects a dead letter that holds its key, archive it, and redrive that dead letter with \
    `--replace-payload FILE`, because a new ID would run out of order.\n\
    If it is a separate event, give the consumer an ID that tells the two apart before you redrive it, or assign one \
    with `redrive --dead-letter ID --as NEW_ID`.";

#[derive(Debug, clap::Args)]
pub(crate) struct DeadLettersArgs {
    /// List individual dead letters instead of groups. The default --limit is 100.
    #[arg(long)]
    list: bool,
    /// Show individual dead letters with their record keys, headers and payloads. With --list, the table has each
    /// record key and the start of each payload. The default --limit is 10. The access is recorded in the audit log.
    #[arg(long)]
    payload: bool,
    /// List every match, without the default limit. With --json, this exports the dead letters.
    #[arg(long, conflicts_with = "limit")]
    all: bool,
    /// Show this many groups for each scope and reason. The row (others) combines the rest.
    #[arg(long, value_name = "N", default_value_t = 10, conflicts_with_all = ["list", "payload", "all"])]
    max_groups: usize,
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
    let overview = store.operator.overview().await?;
    let name = &store.name;
    let total: u64 = overview.queues.iter().flat_map(|queue| queue.dead_letters.values()).sum();
    let may_have_broker = scope::may_have_broker(&store.operator).await?;
    match (filter.archived, overview.archived, total) {
        (true, 0, _) => errln!("The archive of {name} is empty."),
        (true, all, _) => errln!("No dead letter matches. The archive of {name} has {all}."),
        (false, 0, 0) if !may_have_broker => errln!("There are no dead letters in {name}."),
        (false, 0, 0) => errln!(
            "There are no dead letters in {name}.\nA broker's worker stores them only in a `Service`, or if its settings \
             include `.store_dead_letters()`. \
             Run `einmal collect` to import dead letters from a topic, subject or queue."
        ),
        (false, archived, 0) => errln!("There are no dead letters in {name}. Its archive has {archived}."),
        (false, archived, all) => {
            let describe_queue = |queue: &Queue| {
                let reasons = queue.dead_letters.keys().map(String::as_str).collect::<Vec<_>>().join(", ");
                format!("{} ({reasons})", queue_scope(&queue.name))
            };
            let queues = overview.queues.iter().filter(|queue| !queue.dead_letters.is_empty());
            let queues = sanitize(queues.map(describe_queue).collect::<Vec<_>>().join(", "));
            errln!("No dead letter matches. The total in {name} is {all}, from {queues}.");
            if archived > 0 {
                errln!("Its archive has {archived} more: see `dead-letters --archived`.");
            }
            if may_have_broker {
                errln!("Run `einmal collect` to import dead letters from a topic or queue.");
            }
        }
    }
    Ok(())
}

pub(crate) async fn run(global: &GlobalArgs, args: &DeadLettersArgs) -> Result<Exit> {
    let filter = args.filter.filter(args.archived)?;
    let work = async |store: &mut Store| {
        check_queue(store)?;
        let mut filter = filter;
        if let Some(given) = filter.scope.as_deref().and_then(einmal::Scope::stored) {
            filter.scope =
                Some(scope::resolve_for_listing(&store.operator, given).await?.as_str().to_owned());
        }
        store.operator = store.operator.matching(args.filter.content());
        let is_empty = if args.list || args.payload || args.all {
            list::print(global, args, &filter, store).await? == 0
        } else {
            let groups = store.operator.groups_up_to(&filter, args.max_groups).await?;
            if global.json {
                json(&groups)?
            } else {
                groups::print(&groups, args.max_groups, args.archived)?
            }
            groups.is_empty()
        };
        if is_empty { explain_no_match(store, &filter).await } else { Ok(()) }
    };
    store::with_store(global, work).await.map(|()| Exit::Success)
}
