//! `einmal complete-step`: records that a step whose effect was unknown did happen, and lets its message continue.

use std::ffi::OsString;

use anyhow::Result;
use einmal::__private::complete_step;
use einmal::DedupKey;
use einmal::operator::{Actor, Decided, Filter, Operator, RedriveOptions};
use serde_json::json;

use crate::args::GlobalArgs;
use crate::confirm::ConfirmArgs;
use crate::exit::Exit;
use crate::output::{errln, json, outln};
use crate::redrive::Suggestion;
use crate::store::{self, Store};
use crate::text::sanitize;
use crate::{filter, redrive, scope, text};

#[derive(Debug, clap::Args)]
pub(crate) struct CompleteStepArgs {
    /// The scope, which by default is the consumer's group or queue.
    #[arg(allow_hyphen_values = true)]
    scope: OsString,
    /// The message ID.
    #[arg(allow_hyphen_values = true)]
    id: OsString,
    /// The name of the step, as `einmal get` shows it.
    #[arg(allow_hyphen_values = true)]
    step: String,
    /// The JSON of the value that the step would have returned. It is null for a step that returns ().
    #[arg(long, value_name = "JSON", allow_hyphen_values = true)]
    result: String,
    #[command(flatten)]
    confirmation: ConfirmArgs,
}

pub(crate) async fn run(global: &GlobalArgs, args: &CompleteStepArgs) -> Result<Exit> {
    let key = DedupKey::new(filter::scope(&args.scope)?, filter::id(&args.id)?);
    let work = async |store: &mut Store| {
        let key = scope::resolve_key(&store.operator, key).await?;
        let name = format!("the step \"{}\" of {}", sanitize(&args.step), text::describe_key(&key));
        let steps = store.operator.steps(&key).await?;
        let Some(step) = steps.iter().find(|step| step.name == args.step) else {
            errln!("There is no record of {name} in {}. `einmal get` lists a message's steps.", store.name);
            return report(global, &key, args, Decided::Absent, &[]);
        };
        errln!(
            "Store: {}\nAbout to complete {name} (state: {}; key: {}).",
            store.name,
            step.label(),
            step.key
        );
        errln!("The step is never called again, and the handler continues with your result.");
        if let Some(command) = redrive_with_hook(&store.operator, &key).await? {
            errln!(
                "This command will not redrive its dead letter, so a key that it holds stays held. Afterwards, archive \
                 the dead letter, or run:\n{command}"
            );
        }
        if !store.confirm(global, &args.confirmation, "Did the step take effect?").await? {
            return Ok(Exit::NotDone);
        }
        let actor = args.confirmation.audit.actor();
        let decided = complete_step(&store.operator, &key, &args.step, &args.result, &actor).await?;
        if let Decided::Refused(reason) = decided {
            errln!("Nothing was changed: {reason}.");
        }
        if decided != Decided::Done {
            return report(global, &key, args, decided, &[]);
        }
        if !global.json {
            outln!("Done: completed {name}.");
        }
        if let Some(command) = redrive_with_hook(&store.operator, &key).await? {
            errln!("The message was not redriven. To let it continue, run:\n{command}");
            return report(global, &key, args, decided, &[]).map(|_| Exit::Partial);
        }
        let redrives = redrive_dead_letter(&store.operator, &key, &actor).await?;
        match redrives.first() {
            Some(id) => errln!("Started redrive {id}. {}", redrive::DETACHED_HINT),
            None => errln!(
                "The store has no dead letter to redrive, so the message continues with its next attempt or delivery."
            ),
        }
        report(global, &key, args, decided, &redrives)
    };
    store::with_store(global, work).await
}

/// Returns the command for a dead letter that has made a job. Only the operator knows whether that job has undone the
/// finished steps.
async fn redrive_with_hook(operator: &Operator, key: &DedupKey) -> Result<Option<Suggestion>> {
    let command = redrive::suggest_command(key, &operator.history(key).await?, operator.now());
    Ok(command.filter(|command| command.exclusions.is_hooked))
}

/// Returns the IDs of the redrives that it has started.
async fn redrive_dead_letter(operator: &Operator, key: &DedupKey, actor: &Actor) -> Result<Vec<String>> {
    let Some(dead_letter) = operator.history(key).await?.redrivable else { return Ok(Vec::new()) };
    let scope = Some(key.scope().as_str().to_owned());
    let selection =
        operator.select(&Filter { scope, letter: Some(dead_letter), ..Filter::default() }).await?;
    // The message has had part of its effect, so it continues even if it has expired since. Its unfinished step also
    // shows that it has never been completed.
    let options =
        RedriveOptions { include_expired: true, include_unrecorded: true, ..RedriveOptions::default() };
    Ok(operator.redrive(&selection, &options, actor).await?.redrives)
}

fn report(
    global: &GlobalArgs,
    key: &DedupKey,
    args: &CompleteStepArgs,
    decided: Decided,
    redrives: &[String],
) -> Result<Exit> {
    let (result, refusal) = match decided {
        Decided::Done => ("done", None),
        Decided::Absent => ("absent", None),
        Decided::Refused(reason) => ("refused", Some(reason)),
    };
    if global.json {
        json(&json!({
            "action": "complete-step",
            "key": key,
            "step": args.step,
            "result": result,
            "refusal": refusal,
            "redrives": redrives,
        }))?;
    }
    Ok(if decided == Decided::Done { Exit::Success } else { Exit::NotDone })
}
