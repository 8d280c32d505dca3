//! Records the loss of all data in the emptied server, so that the processes that start afterwards still report it.
//!
//! The record is a key in the slot of the marker that was found missing. Its value is the time of the loss, in seconds.

use std::sync::atomic::Ordering;
use std::time::Duration;

use einmal::__private::{Hazard, HazardKind, check_confirmed, format_utc};
use einmal::{Clock, SystemClock, Timestamp};
use futures_util::future::try_join_all;
use redis::{Cmd, cmd};

use super::Client;
use super::error::CallError;
use crate::config::Placement;

fn key(client: &Client, marker: &str) -> String {
    match client.keys.placement {
        Placement::OneNode => client.keys.named("lost"),
        Placement::ById => client.keys.named(&format!("lost:{{{marker}}}")),
    }
}

/// Returns the command that records the loss of `marker`, unless another process has done so.
pub(super) fn command(client: &Client, marker: &str) -> Cmd {
    let now = SystemClock.wall().since(Timestamp::MIN).as_secs();
    cmd("SET").arg(key(client, marker)).arg(now).arg("NX").clone()
}

/// Reports a recorded loss, or removes its records if an operator has accepted it.
pub(super) async fn report(client: &Client) -> Result<(), CallError> {
    let keys: Vec<_> = client.keys.markers().iter().map(|marker| key(client, marker)).collect();
    let read = async |key: &String| client.command::<Option<u64>>(key, cmd("GET").arg(key)).await;
    let lost_at = try_join_all(keys.iter().map(read)).await?.into_iter().flatten().min();
    let reason = lost_at.and_then(|at| check_confirmed(&client.local, &hazard(at), SystemClock.wall()).err());
    if lost_at.is_some() && reason.is_none() {
        let remove = async |key: &String| client.command::<u64>(key, cmd("DEL").arg(key)).await;
        try_join_all(keys.iter().map(remove)).await?;
    }
    let was_reported = client.has_recorded_loss.swap(reason.is_some(), Ordering::Relaxed);
    if was_reported || reason.is_some() {
        client.monitor.set_recorded_loss(reason);
    }
    Ok(())
}

/// The name is the time, so that a confirmation does not cover a later loss.
fn hazard(lost_at: u64) -> Hazard {
    Hazard {
        kind: HazardKind::DataLoss,
        name: lost_at.to_string(),
        found: format!(
            "Redis lost this store's data at {}. The jobs, accepted webhooks, waiting messages, outbox messages and dead \
             letters of that time are gone, and the IDs that were completed before it run again",
            format_utc(Timestamp::MIN.after(Duration::from_secs(lost_at)))
        ),
        repair: "Restore the data, or submit that work again".to_owned(),
    }
}
