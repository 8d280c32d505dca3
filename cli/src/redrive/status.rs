//! `einmal redrive status` and `einmal redrive stop`, and the table of redrives that `stats` also shows.

use anyhow::Result;
use einmal::__private::explain_redrive_wait;
use einmal::Timestamp;
use einmal::operator::{Redrive, RedriveState};

use super::follow::{follow, report_results};
use crate::args::GlobalArgs;
use crate::confirm::ConfirmArgs;
use crate::exit::Exit;
use crate::output::{errln, json};
use crate::store::Store;
use crate::table::Table;
use crate::text::{blank_if_zero, count_dead_letters, queue_scope, relative_time, sanitize};

const fn state_label(state: RedriveState) -> &'static str {
    match state {
        RedriveState::Waiting => "waiting",
        RedriveState::Stopping => "stopping",
        RedriveState::Done => "done",
        RedriveState::Stopped => "stopped",
        RedriveState::Halted => "halted",
        _ => "running",
    }
}

/// Names a redrive and its dead letters, for use in a sentence.
pub(crate) fn describe(redrive: &Redrive) -> String {
    let what = redrive.what.as_ref().map_or_else(|| count_dead_letters(redrive.total), sanitize);
    format!("redrive {} of {what}", redrive.id)
}

pub(crate) fn table(redrives: &[Redrive], now: Timestamp) -> Table<14> {
    let cells = |redrive: &Redrive| {
        let counts = redrive.counts;
        let actor = &redrive.actor;
        [
            redrive.id.clone(),
            queue_scope(&redrive.queue).to_owned(),
            state_label(redrive.state).to_owned(),
            redrive.total.to_string(),
            counts.done.to_string(),
            blank_if_zero(counts.answered),
            blank_if_zero(counts.failed),
            blank_if_zero(counts.refused),
            blank_if_zero(counts.gone),
            blank_if_zero(counts.under_way),
            blank_if_zero(counts.left),
            relative_time(redrive.at, now),
            if actor.why.is_empty() { actor.who.clone() } else { format!("{}: {}", actor.who, actor.why) },
            redrive.what.clone().unwrap_or_default(),
        ]
    };
    let headings = [
        "REDRIVE",
        "SCOPE",
        "STATE",
        "TOTAL",
        "SUCCEEDED",
        "ALREADY COMPLETED",
        "FAILED AGAIN",
        "SKIPPED",
        "HANDLED ELSEWHERE",
        "IN FLIGHT",
        "REMAINING",
        "STARTED",
        "BY",
        "WHAT",
    ];
    Table::new(headings, redrives.iter().map(cells))
}

/// Returns the redrive with `id`, or all redrives. Prints a message if there is none.
async fn find_redrives(store: &Store, id: Option<&str>) -> Result<Vec<Redrive>> {
    let mut redrives = store.operator.redrives().await?;
    redrives.retain(|redrive| id.is_none_or(|id| id == redrive.id));
    match id {
        _ if !redrives.is_empty() => {}
        Some(id) => errln!("There is no redrive \"{}\" in {}.", sanitize(id), store.name),
        None => errln!("There is no redrive in {}.", store.name),
    }
    Ok(redrives)
}

fn print(global: &GlobalArgs, store: &Store, redrives: &[Redrive]) -> Result<()> {
    Ok(if global.json { json(&redrives) } else { table(redrives, store.operator.now()).print() }?)
}

pub(super) async fn status(
    global: &GlobalArgs,
    store: &mut Store,
    id: Option<&str>,
    wait: bool,
) -> Result<Exit> {
    let mut redrives = find_redrives(store, id).await?;
    let unfinished = redrives.iter().filter(|redrive| !redrive.state.has_ended());
    let unfinished: Vec<_> = unfinished.map(|redrive| redrive.id.clone()).collect();
    let exit = match redrives.first() {
        None => Exit::NotDone,
        Some(_) if !wait => {
            if let Some(explanation) = redrives.iter().find_map(explain_redrive_wait) {
                errln!("{explanation}");
            }
            Exit::Success
        }
        // The redrive may have ended just before this call. A script must get the same exit code as if it had waited.
        Some(newest) if unfinished.is_empty() => report_results(std::slice::from_ref(newest)),
        Some(_) => {
            redrives.retain(|redrive| unfinished.contains(&redrive.id));
            follow(global, store, &unfinished, &mut redrives).await?
        }
    };
    print(global, store, &redrives).map(|()| exit)
}

pub(super) async fn stop(
    global: &GlobalArgs,
    store: &mut Store,
    id: Option<&str>,
    confirmation: &ConfirmArgs,
) -> Result<Exit> {
    let found = find_redrives(store, id).await?;
    let unfinished: Vec<_> = found.iter().filter(|redrive| !redrive.state.has_ended()).collect();
    if unfinished.is_empty() {
        if !found.is_empty() {
            errln!("There is nothing to stop in {}: the redrive has already ended.", store.name);
        }
        return print(global, store, &[]).map(|()| Exit::NotDone);
    }
    errln!("Store: {}", store.name);
    for redrive in &unfinished {
        errln!(
            "About to stop {} in \"{}\", with {} remaining.",
            describe(redrive),
            sanitize(queue_scope(&redrive.queue)),
            redrive.counts.left
        );
    }
    errln!("Messages in flight still run. The others remain dead letters.");
    if !store.confirm(global, confirmation, "Continue?").await? {
        return Ok(Exit::NotDone);
    }
    for redrive in &unfinished {
        store.operator.stop_redrive(redrive, &confirmation.audit.actor()).await?;
    }
    let mut updated = store.operator.redrives().await?;
    updated.retain(|redrive| unfinished.iter().any(|stopped| stopped.id == redrive.id));
    print(global, store, &updated).map(|()| Exit::Success)
}
