//! The check that the server and the user can run the scripts, and what differs for a user who may only read.
//!
//! Such a user runs the same scripts as a worker, but through `EVAL_RO`. `EVALSHA` would need write access to its keys.

use einmal::check::Finding;
use redis::cmd;

use super::Client;
use super::connection::Connection;
use super::error::{CallError, Cause};
use super::topology::Topology;
use crate::address::Endpoint;
use crate::config::Placement;
use crate::scripts::{PERMISSIONS, QUEUE_COMMANDS, RECORD_COMMANDS, Script};

/// The commands of the scripts that a read-only user does not need.
const WRITE_COMMANDS: [&str; 10] =
    ["set", "append", "del", "hset", "hdel", "hincrby", "sadd", "zadd", "zrem", "zremrangebyscore"];

/// How many key names are tried to find one that a given Cluster node owns.
const MAX_KEY_TRIES: usize = 4096;
pub(super) const SUPPORTED_SERVERS: &str = "use Redis 7.2 or Valkey 8 or later, or another store";

/// The reply of `permissions.lua`.
type Checked = (Vec<String>, Vec<String>, Vec<String>);

/// Checks the user's permissions, and the server's support for what the scripts use.
pub(super) async fn check_scripts(
    client: &Client,
    connection: &Connection,
    topology: &Topology,
) -> Result<Vec<Finding>, CallError> {
    let key = client.keys.named("mark");
    let has_queue = client.keys.placement == Placement::OneNode;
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
    let endpoint = &connection.endpoint;
    let keys = format!("the keys `{key_access}~{}`", client.keys.named("*"));
    let script = |declared: &[Vec<u8>]| {
        cmd(eval).arg(PERMISSIONS).arg(declared.len()).arg(declared).arg(&key).arg(&commands).clone()
    };
    // Without a key, the script also runs for a user who lacks the key pattern, and on a node that has no slots yet.
    let mut checked = connection.query::<Checked>(&script(&[])).await;
    if checked.as_ref().is_err_and(|failure| failure.is_rejection) {
        checked = connection.query(&script(&[key_on(client, endpoint, topology)])).await;
    }

    let unsupported = |reason: String| {
        Finding::failed(
            "scripts",
            format!("the server at {endpoint} is not supported: {reason}"),
            SUPPORTED_SERVERS,
        )
    };
    let unchecked = |reason: &str| {
        let found = format!("the permissions of the user at {endpoint} can't be checked: {reason}");
        Finding::unchecked("permissions", found, "compare them with the list in docs/operations/redis.md")
    };
    let (denied, unknown, mut missing) = match checked {
        Ok(checked) => checked,
        Err(failure) => {
            let finding = if failure.is_unsupported()
                || failure.mentions(&["compiling", "unexpected symbol", "shebang"])
            {
                unsupported(format!("it can't run the store's scripts ({})", failure.message()))
            } else if failure.cause == Cause::Denied {
                Finding::failed("permissions", failure.message(), format!("permit `{eval}` on {keys}"))
            } else if failure.is_rejection || matches!(failure.cause, Cause::Ask(_)) {
                unchecked(&failure.message())
            } else {
                return Err(failure);
            };
            return Ok(vec![finding]);
        }
    };
    let can_check = unknown.len() < commands.len();
    if can_check {
        // The other commands are sent directly, and a proxy in front of the server may implement them.
        let is_in_scripts = |name: &&String| {
            RECORD_COMMANDS
                .iter()
                .chain(&QUEUE_COMMANDS)
                .any(|command| command.starts_with(&format!("{name} ")))
        };
        missing.extend(unknown.iter().filter(is_in_scripts).map(|name| format!("`{}`", name.to_uppercase())));
    }
    let scripts = match missing.is_empty() {
        true => Finding::passed(
            "scripts",
            format!("Redis at {endpoint} has the Lua features that the store uses"),
        ),
        false => unsupported(format!("its scripts can't use {}", missing.join(", or "))),
    };
    let permissions = if !denied.is_empty() {
        let found = format!("the user at {endpoint} may not run {} on {keys}", denied.join(", "));
        Finding::failed("permissions", found, "add these permissions")
    } else if can_check {
        Finding::passed("permissions", format!("the user at {endpoint} may run the scripts on {keys}"))
    } else {
        unchecked("the server has no `redis.acl_check_cmd`")
    };
    Ok(vec![scripts, permissions])
}

/// Returns the name of a key of this store that belongs to the primary at `endpoint`, if one can be found.
pub(super) fn key_on(client: &Client, endpoint: &Endpoint, topology: &Topology) -> Vec<u8> {
    let own = client
        .keys
        .receipts()
        .take(MAX_KEY_TRIES)
        .find(|key| topology.is_primary(endpoint, client.slot(key)));
    own.unwrap_or_else(|| client.keys.named("mark").into_bytes())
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
