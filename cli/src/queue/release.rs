//! `einmal queue release`: lets a consumer's held messages run ahead of the retrying messages that hold them.

use anyhow::Result;
use einmal::__private::{count_held_keys, release_held};
use serde_json::json;

use super::{explain_no_match, explain_wait, resolve};
use crate::args::GlobalArgs;
use crate::confirm::ConfirmArgs;
use crate::exit::Exit;
use crate::output::{errln, json, outln};
use crate::store::Store;
use crate::text::sanitize;

#[derive(Debug, clap::Args)]
pub(crate) struct ReleaseArgs {
    /// A consumer's scope, or consumer:SCOPE.
    queue: String,
    #[command(flatten)]
    confirmation: ConfirmArgs,
}

pub(super) async fn run(global: &GlobalArgs, store: &mut Store, args: &ReleaseArgs) -> Result<Exit> {
    let queue = resolve(store, &args.queue).await?;
    let keys = count_held_keys(&store.operator, &queue).await?;
    if keys == 0 {
        explain_no_match(store, &queue).await?;
        errln!("If a dead letter holds its key, redrive or archive it instead.");
    } else {
        let counts = store.operator.retries(&queue).await?.counts;
        errln!(
            "Store: {}\nAbout to release the held messages of \"{}\": {counts}.",
            store.name,
            sanitize(&queue)
        );
        errln!(
            "They run in their stored order, ahead of the messages that hold them. Any of them that fails is overtaken \
             too. Overtaken messages keep retrying, but no longer in the order of their key. This can't be undone."
        );
        if !store.confirm(global, &args.confirmation, "Continue?").await? {
            return Ok(Exit::NotDone);
        }
        release_held(&store.operator, &queue, &args.confirmation.audit.actor()).await?;
    }
    if global.json {
        json(&json!({ "action": "release-held", "queue": queue, "keys": keys }))?;
    } else if keys > 0 {
        outln!("Ordering keys being released: {keys}.");
        errln!("Follow the progress:  einmal queue retries");
        explain_wait(store, &queue).await?;
    }
    Ok(if keys > 0 { Exit::Success } else { Exit::NotDone })
}
