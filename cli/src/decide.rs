//! What an operator decides: of one key, or of letters and the archive.

use std::ffi::OsString;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use einmal::DedupKey;
use einmal::operator::{Decided, Decision};
use serde_json::json;

use crate::args::{Alone, Global, KeyArgs};
use crate::ask::Consent;
use crate::exit::Exit;
use crate::filter::{self, FilterArgs};
use crate::output::{json, remark, say};
use crate::store::{self, Store};
use crate::{letters, look, text};

#[derive(Debug, clap::Args)]
pub(crate) struct DecideArgs {
    /// The scope: by default a consumer's group or queue.
    #[arg(allow_hyphen_values = true)]
    scope: OsString,
    /// The message id.
    #[arg(allow_hyphen_values = true)]
    id: OsString,
    #[command(flatten)]
    consent: Consent,
}

/// `forget` and `force` also take `DIRECTORY SCOPE ID`. Then each argument has the meaning of the one before it.
#[derive(Debug, clap::Args)]
pub(crate) struct EitherArgs {
    #[command(flatten)]
    pub(crate) args: DecideArgs,
    #[arg(hide = true, value_name = "ID", allow_hyphen_values = true)]
    third: Option<OsString>,
}

impl EitherArgs {
    /// The command, if it has a directory. It is `force` with a retention.
    pub(crate) fn alone(&self, retention: Option<Duration>) -> Result<Option<Alone>> {
        let (DecideArgs { scope: directory, id: scope, consent }, Some(id)) = (&self.args, &self.third)
        else {
            return Ok(None);
        };
        if consent.yes || consent.by.is_given() {
            bail!(
                "with a directory as the argument nothing is asked or logged: name the store by --store, and quote an id with spaces"
            );
        }
        let scope = scope.to_str().context("the scope can't be one: it is no UTF-8")?.to_owned();
        let id = id.to_str().context("the message id can't be one: it is no UTF-8")?.to_owned();
        let (directory, key) = (directory.into(), KeyArgs { scope, id });
        Ok(Some(match retention {
            Some(retention) => Alone::Force { directory, key, retention },
            None => Alone::Forget { directory, key },
        }))
    }
}

pub(crate) async fn key(global: &Global, args: &DecideArgs, decision: Decision) -> Result<Exit> {
    let key = DedupKey::new(filter::scope(&args.scope)?, filter::id(&args.id)?);
    let (action, named) = (decision.name(), text::key(&key));
    let work = async |store: &mut Store| {
        let Some(stands) = store.operator.key(&key).await? else {
            return Ok((Some(Decided::Absent), store.name.clone()));
        };
        remark!("Store: {}\nAbout to {action} {named}, which is {}.", store.name, look::word(stands.state));
        remark!("{}", decision.effect());
        if !store.operator.has_queue() {
            remark!("This store keeps no audit log.");
        }
        let decided = match store.ask(global, &args.consent, "Go on?").await? {
            true => Some(store.operator.decide(&key, decision, &args.consent.by.actor()).await?),
            false => None,
        };
        Ok((decided, store.name.clone()))
    };
    let (Some(decided), name) = store::with(global, work).await? else { return Ok(Exit::No) };
    let (result, why) = match decided {
        Decided::Done => ("done", None),
        Decided::Absent => ("absent", None),
        Decided::Refused(why) => ("refused", Some(why)),
    };
    if global.json {
        json(&json!({ "action": action, "key": key, "result": result, "refusal": why }))?;
    }
    match decided {
        Decided::Done if global.json => {}
        Decided::Done => say!("Done: {action} {named}."),
        Decided::Absent => remark!("Nothing is known of {named} in {name}."),
        Decided::Refused(why) => remark!("Nothing was changed: {why}."),
    }
    Ok(if decided == Decided::Done { Exit::Done } else { Exit::No })
}

#[derive(Debug, clap::Args)]
pub(crate) struct MoveArgs {
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    filter: FilterArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Move {
    Archive,
    Unarchive,
    Delete,
}

pub(crate) async fn letters(global: &Global, args: &MoveArgs, how: Move) -> Result<Exit> {
    let (action, done, effect) = match how {
        Move::Archive => {
            ("archive", "Archived", "Their keys stay failed. `einmal unarchive` brings them back.")
        }
        Move::Unarchive => {
            ("unarchive", "Unarchived", "They are dead letters again. Nothing runs until they are redriven.")
        }
        Move::Delete => {
            ("delete", "Deleted", "They leave the archive with their payloads. This can't be undone.")
        }
    };
    let (filter, actor) = (args.filter.filter(how != Move::Archive)?, args.consent.by.actor());
    let work = async |store: &mut Store| {
        letters::check_queue(store)?;
        let selection = store.operator.select(&filter).await?;
        if selection.is_empty() {
            letters::say_none(store, &filter).await?;
            return Ok((0, 0));
        }
        remark!("Store: {}\nAbout to {action} {}.\n{effect}", store.name, text::letters(selection.len()));
        let count = match how {
            _ if !store.ask(global, &args.consent, "Go on?").await? => 0,
            Move::Archive => store.operator.archive(&selection, &actor).await?,
            Move::Unarchive => store.operator.unarchive(&selection, &actor).await?,
            Move::Delete => store.operator.delete(&selection, &actor).await?,
        };
        Ok((selection.len() as u64, count))
    };
    let (selected, count) = store::with(global, work).await?;
    if global.json {
        json(&json!({ "action": action, "selected": selected, "count": count }))?;
    } else if count > 0 {
        say!("{done} {}.", text::letters(count));
    }
    Ok(match count {
        0 => Exit::No,
        _ if count < selected => {
            remark!("Somebody else had taken {} away.", text::letters(selected - count));
            Exit::Partly
        }
        _ => Exit::Done,
    })
}
