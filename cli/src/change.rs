//! The commands that change one key (`forget`, `force`, `fail`, `release`), and those that manage the dead-letter
//! archive (`archive`, `unarchive`, `delete`). Each describes the change and asks for confirmation.

use std::ffi::OsString;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use einmal::__private::{
    decide_with_rerun, describe_decision, describe_release_by_archive, describe_release_by_entry, entry_of,
    find_in_flight, refusal_to_release, supports_reruns,
};
use einmal::DedupKey;
use einmal::operator::{Decided, Decision, Selection};
use serde_json::json;

use crate::args::{GlobalArgs, KeyArgs, OfflineCommand};
use crate::confirm::ConfirmArgs;
use crate::exit::Exit;
use crate::filter::{self, FilterArgs};
use crate::output::{errln, json, outln};
use crate::store::{self, Store};
use crate::{dead_letters, inspect, redrive, scope, text};

#[derive(Debug, clap::Args)]
pub(crate) struct DecisionArgs {
    /// The scope, which by default is the consumer's group or queue.
    #[arg(allow_hyphen_values = true)]
    scope: OsString,
    /// The message ID.
    #[arg(allow_hyphen_values = true)]
    id: OsString,
    #[command(flatten)]
    confirmation: ConfirmArgs,
}

/// The arguments of `forget` and `force`, which take either `SCOPE ID` or `DIRECTORY SCOPE ID`. In the second form,
/// the field `scope` holds the directory, `id` holds the scope, and `third` holds the ID.
#[derive(Debug, clap::Args)]
pub(crate) struct KeyOrDirectoryArgs {
    #[command(flatten)]
    pub(crate) args: DecisionArgs,
    #[arg(hide = true, value_name = "ID", allow_hyphen_values = true)]
    third: Option<OsString>,
}

impl KeyOrDirectoryArgs {
    /// Returns the offline command if there are three arguments: `force` if `retention` is set, and `forget`
    /// otherwise.
    pub(crate) fn to_offline(&self, retention: Option<Duration>) -> Result<Option<OfflineCommand>> {
        let (DecisionArgs { scope: directory, id: scope, confirmation }, Some(id)) =
            (&self.args, &self.third)
        else {
            return Ok(None);
        };
        if confirmation.yes || confirmation.audit.is_given() {
            bail!(
                "--yes, --who and --why can't be used with a directory argument: pass the store with --store, \
                 and quote an ID that contains spaces"
            );
        }
        let scope = scope.to_str().context("invalid scope: it is not UTF-8")?.to_owned();
        let id = id.to_str().context("invalid message ID: it is not UTF-8")?.to_owned();
        let directory = directory.into();
        let key = KeyArgs { scope, id };
        Ok(Some(match retention {
            Some(retention) => OfflineCommand::Force { directory, key, retention },
            None => OfflineCommand::Forget { directory, key },
        }))
    }
}

/// Runs `forget`, `force`, `fail` or `release`.
pub(crate) async fn decide_key(global: &GlobalArgs, args: &DecisionArgs, decision: Decision) -> Result<Exit> {
    let mut key = DedupKey::new(filter::scope(&args.scope)?, filter::id(&args.id)?);
    let action = decision.name();
    let mut hint = None;
    // Replaces the reason of a refusal, which can't name a message.
    let mut named_refusal = None;
    let mut is_requested = false;
    let is_rerun = matches!(decision, Decision::Forget | Decision::Force(_));
    let work = async |store: &mut Store| {
        key = scope::resolve_key(&store.operator, key.clone()).await?;
        let key_name = text::describe_key(&key);
        let history = store.operator.history(&key).await?;
        let suggest_redrive = || {
            if let Some(command) = redrive::suggest_command(&key, &history, store.operator.now())
                .filter(|_| decision != Decision::Fail)
            {
                errln!(
                    "This message is a dead letter, and {action} does not run it. To run it again, redrive it:\n{command}"
                );
            }
        };
        let state = history.key.as_ref().map(|key| key.state);
        let effect_on_steps = decision.effect_on_steps(state, &history.steps);
        let is_unknown =
            state.is_none() && effect_on_steps.is_none() && (is_rerun || history.stored.is_none());
        if is_unknown {
            hint = crate::get::suggest_full_id(&store.operator, Some(key.scope()), key.id()).await?;
            // The rows of transactional steps outlive the record, and only a stored request lets them write again.
            if !(is_rerun && store.operator.has_queue()) {
                suggest_redrive();
                return Ok((Some(Decided::Absent), store.name.clone()));
            }
        }
        if let Some(reason) = refusal_to_release(&history).filter(|_| decision == Decision::Release) {
            named_refusal = Some(reason);
            return Ok((Some(Decided::Refused("it waits in the store")), store.name.clone()));
        }
        errln!(
            "Store: {}\nAbout to {action} {key_name} (state: {}).",
            store.name,
            state.map_or("no record", inspect::state_label)
        );
        errln!("{}", describe_decision(decision, history.stored.as_ref()));
        if let Some(effect) = effect_on_steps {
            errln!("{}", text::sanitize(effect));
        }
        if decision == Decision::Fail
            && let Some(stored) = &history.stored
            && let Some(entry) = entry_of(stored)
        {
            let release = describe_release_by_entry(&store.operator, &stored.queue, &entry.handle).await?;
            errln!("{release}");
        }
        if is_unknown && supports_reruns(&store.operator) {
            errln!("If it has run before, its transactional step writes again.");
        }
        suggest_redrive();
        if !store.operator.has_queue() {
            errln!("This store has no audit log.");
        }
        if !store.confirm(global, &args.confirmation, "Continue?").await? {
            return Ok((None, store.name.clone()));
        }
        let actor = args.confirmation.audit.actor();
        let (decided, was_stored) = decide_with_rerun(&store.operator, &key, decision, &actor).await?;
        is_requested = was_stored;
        Ok((Some(decided), store.name.clone()))
    };
    let (Some(decided), name) = store::with_store(global, work).await? else { return Ok(Exit::NotDone) };
    let key_name = text::describe_key(&key);
    let (result, reason) = match decided {
        Decided::Done => ("done", None),
        Decided::Absent => ("absent", None),
        Decided::Refused(reason) => ("refused", Some(named_refusal.as_deref().unwrap_or(reason))),
    };
    if global.json {
        json(&json!({ "action": action, "key": key, "result": result, "refusal": reason }))?;
    }
    match decided {
        Decided::Done if global.json => {}
        Decided::Done => outln!("Done: {action} {key_name}."),
        Decided::Absent if is_rerun => {
            let request = match is_requested {
                true => "The request was stored, so its transactional step writes again.",
                false => "No request was stored to let a transactional step write again.",
            };
            errln!("There is no record of {key_name} in {name}, so its next delivery runs anyway. {request}");
        }
        Decided::Absent => errln!("There is no record of {key_name} in {name}."),
        Decided::Refused(_) => errln!("Nothing was changed: {}.", reason.unwrap_or_default()),
    }
    if let Some(hint) = hint {
        errln!("{hint}");
    }
    Ok(if decided == Decided::Done { Exit::Success } else { Exit::NotDone })
}

#[derive(Debug, clap::Args)]
pub(crate) struct ArchiveArgs {
    #[command(flatten)]
    confirmation: ConfirmArgs,
    #[command(flatten)]
    filter: FilterArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ArchiveAction {
    Archive,
    Unarchive,
    Delete,
}

/// Runs `archive`, `unarchive` or `delete`.
pub(crate) async fn move_dead_letters(
    global: &GlobalArgs,
    args: &ArchiveArgs,
    archive_action: ArchiveAction,
) -> Result<Exit> {
    let (action, past_tense, effect) = match archive_action {
        ArchiveAction::Archive => (
            "archive",
            "Archived",
            "They do not run, and are hidden from lists. `einmal unarchive` restores them.",
        ),
        ArchiveAction::Unarchive => (
            "unarchive",
            "Unarchived",
            "They are restored from the archive, and do not run until they are redriven.",
        ),
        ArchiveAction::Delete => (
            "delete",
            "Deleted",
            "They are deleted from the archive, including their payloads and steps. This can't be undone.\n\
             If a broker's dead-letter queue has copies, run `einmal collect` first, or it will import them later.\n\
             Their errors can remain in records and logs: to remove a customer's data, use `einmal erase`.",
        ),
    };
    let filter = args.filter.filter(archive_action != ArchiveAction::Archive)?;
    let actor = args.confirmation.audit.actor();
    // Whether the dead letters that remain unchanged have been explained.
    let mut is_explained = false;
    // Returns how many dead letters were selected, and how many of those were changed.
    let work = async |store: &mut Store| {
        dead_letters::check_queue(store)?;
        let filter = scope::resolve_filter(&store.operator, filter).await?;
        let selection = store.operator.matching(args.filter.content()).select(&filter).await?;
        if selection.is_empty() {
            dead_letters::explain_no_match(store, &filter).await?;
            return Ok((0, 0));
        }
        let in_flight = explain_in_flight(store, &selection).await?;
        if in_flight == selection.len() {
            errln!("Nothing was changed.");
            return Ok((selection.len() as u64, 0));
        }
        let part = if in_flight > 0 {
            format!("the other {} of ", selection.len() - in_flight)
        } else {
            String::new()
        };
        errln!(
            "Store: {}\nAbout to {action} {part}{}:\n{}\n{effect}",
            store.name,
            text::count_dead_letters(selection.len()),
            dead_letters::describe_errors(&selection)
        );
        if archive_action == ArchiveAction::Archive {
            let release = describe_release_by_archive(&store.operator, &selection).await?;
            errln!("{release}");
        }
        for warning in store.operator.describe_pending_redrives(&selection).await? {
            errln!("Warning: {}", text::sanitize(warning));
        }
        if !store.confirm(global, &args.confirmation, "Continue?").await? {
            return Ok((selection.len() as u64, 0));
        }
        let count = match archive_action {
            ArchiveAction::Archive => store.operator.archive(&selection, &actor).await?,
            ArchiveAction::Unarchive => store.operator.unarchive(&selection, &actor).await?,
            ArchiveAction::Delete => store.operator.delete(&selection, &actor).await?,
        };
        if count < selection.len() as u64 {
            // A redrive can have started others while the operator was reading.
            is_explained = explain_in_flight(store, &selection).await? > 0;
        }
        Ok((selection.len() as u64, count))
    };
    let (selected, count) = store::with_store(global, work).await?;
    if global.json {
        json(&json!({ "action": action, "selected": selected, "count": count }))?;
    } else if count > 0 {
        outln!("{past_tense} {}.", text::count_dead_letters(count));
    }
    Ok(match count {
        0 => Exit::NotDone,
        _ if is_explained => Exit::Partial,
        _ if count < selected => {
            errln!("Someone else had already removed {}.", text::count_dead_letters(selected - count));
            Exit::Partial
        }
        _ => Exit::Success,
    })
}

/// Says that the dead letters which a redrive is running stay, and returns their number.
async fn explain_in_flight(store: &Store, selection: &Selection) -> Result<usize> {
    let Some(found) = find_in_flight(&store.operator, selection).await? else { return Ok(0) };
    errln!("{}", text::sanitize_with_limit(found.explanation.as_bytes(), usize::MAX));
    Ok(found.count)
}
