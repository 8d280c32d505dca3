//! The check of a user's permissions, and what differs for a user who may only read.
//!
//! Such a user runs the same scripts as a worker, but through `EVAL_RO`. `EVALSHA` would need write access to its keys.

use einmal::StoreErrorKind;
use redis::cmd;

use super::Client;
use super::connection::Connection;
use super::error::{CallError, Cause};
use crate::config::Placement;
use crate::scripts::{PERMISSIONS, QUEUE_COMMANDS, RECORD_COMMANDS, Script};

/// The commands of the scripts that a read-only user does not need.
const WRITE_COMMANDS: [&str; 10] =
    ["set", "append", "del", "hset", "hdel", "hincrby", "sadd", "zadd", "zrem", "zremrangebyscore"];

pub(super) async fn check_permissions(client: &Client, connection: &Connection) -> Result<(), CallError> {
    let (key, has_queue) = (client.keys.named("mark"), client.keys.placement == Placement::OneNode);
    let mut commands: Vec<_> =
        RECORD_COMMANDS.iter().chain(QUEUE_COMMANDS.iter().filter(|_| has_queue)).copied().collect();
    commands.extend(client.is_cluster.then_some("asking"));
    let (eval, key_access) = if client.is_read_only() {
        commands.retain(|command| !command.split(' ').any(|word| WRITE_COMMANDS.contains(&word)));
        ("EVAL_RO", "%R")
    } else {
        commands.extend(["evalsha 0 0", "script|load 0"]);
        commands.extend((client.config.wait_for_replicas > 0).then_some("wait 0 0"));
        ("EVAL", "")
    };
    let missing: Vec<String> =
        connection.query(cmd(eval).arg(PERMISSIONS).arg(0).arg(&key).arg(commands)).await?;
    if missing.is_empty() {
        return Ok(());
    }
    let (endpoint, keys) = (&connection.endpoint, client.keys.named("*"));
    let message = format!(
        "the user at {endpoint} may not run {} on the keys `{key_access}~{keys}`: add these permissions",
        missing.join(", ")
    );
    Err(CallError::new(Cause::Denied, StoreErrorKind::Misuse, message))
}

/// Returns the script's source with the flag that `EVAL_RO` requires.
pub(super) fn read_only_source(script: &Script) -> String {
    let body = script.source.split_once('\n').map_or("", |(_shebang, body)| body);
    format!("#!lua flags=no-writes\n{body}")
}

/// Returns whether `EVAL_RO` stopped a script at its first write. Such errors have no code of their own.
pub(super) fn is_refused_write(failure: &CallError) -> bool {
    let message = failure.error.to_string();
    message.contains("ACL failure") || message.contains("read-only scripts")
}

pub(super) fn write_refused(reason: &str) -> CallError {
    CallError::misuse(format!("the store is read-only: {reason}"))
}
