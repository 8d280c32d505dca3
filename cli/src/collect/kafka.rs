//! `einmal collect kafka`: copies dead letters from a topic into the store.

use std::io::{IsTerminal, stderr, stdin};

use anyhow::Result;
use einmal_kafka::{CollectError, Copied, collect_dead_letters};
use serde_json::json;

use super::{KafkaArgs, check_name, scope};
use crate::args::GlobalArgs;
use crate::exit::Exit;
use crate::output::{self, errln, outln};
use crate::store;
use crate::text::{count_dead_letters, sanitize};

pub(super) async fn run(global: &GlobalArgs, args: &KafkaArgs) -> Result<Exit> {
    check_name(&args.topic, "topic")?;
    let connection = args.connection.resolve(args.hosts.as_deref())?;
    let config = args.connection.config(connection, "einmal-collect", std::slice::from_ref(&args.topic))?;
    let scope = scope(args.scope.as_deref())?;
    store::with_store(global, async |store| {
        store.require_write("this command")?;
        errln!("This copies the dead letters from the topic {} into {}.", sanitize(&args.topic), store.name);
        // A script needs no --yes, because copying changes nothing on the broker.
        let has_terminal = stdin().is_terminal() && stderr().is_terminal();
        if has_terminal && !store.confirm(global, &args.confirmation, "Copy them?").await? {
            return Ok(Exit::NotDone);
        }
        let description = format!("copy dead letters from the topic {}", args.topic);
        store.operator.record(&args.confirmation.audit.actor(), "collect", description, None).await?;
        let Copied { stored, known, without_scope, .. } =
            match collect_dead_letters(&config, &store.operator, scope.as_ref()).await {
                // Unwrap the store's error, because its type determines the exit code.
                Err(CollectError::Store(error)) => return Err(error.into()),
                copied => copied.map_err(|error| args.connection.explain(error))?,
            };
        let (stored, known) = super::remove_copies(store, stored, known).await?;
        if global.json {
            output::json(&json!({ "stored": stored, "known": known, "without_scope": without_scope }))?;
        } else {
            outln!("{}", super::describe_result(stored, known));
        }
        if without_scope == 0 {
            return Ok(Exit::Success);
        }
        errln!("Skipped {} without a scope. Pass --scope to assign one.", count_dead_letters(without_scope));
        Ok(Exit::Partial)
    })
    .await
}
