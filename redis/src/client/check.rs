//! Whether a server can keep the store's promises. Looked at for each new connection: a failover brings another's settings.
//!
//! What is read to be wrong is refused. What can't be read is a warning, and no claim to durability.

use std::collections::{HashMap, HashSet};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use einmal::StoreErrorKind;
use einmal::claim::Token;
use futures_util::future::try_join_all;
use redis::cmd;

use super::connection::{Connection, Hello};
use super::lane::Wait;
use super::map::{Map, replica};
use super::trouble::{Cause, Trouble};
use super::{Call, Client};
use crate::config::Placement;
use crate::keys::Keys;
use crate::scripts::{MARK, OF_QUEUES, OF_RECORDS, RIGHTS};

/// What an answered write survives.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Promise {
    pub(crate) crash: bool,
    pub(crate) failover: bool,
}

#[derive(Debug, Default)]
pub(super) struct Marks {
    /// What each held when this process last saw it.
    seen: Mutex<HashMap<String, Vec<u8>>>,
    /// Once one was found gone, no call is made any more.
    pub(super) lost: OnceLock<Trouble>,
    /// Each warning is given once.
    said: Mutex<HashSet<String>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn warn(client: &Client, problem: String) {
    if lock(&client.marks.said).insert(problem.clone()) {
        tracing::warn!("{problem}");
    }
}

/// `None` where the user may not ask, or the server has no such command.
fn unless_denied<T>(answer: Result<T, Trouble>) -> Result<Option<T>, Trouble> {
    match answer {
        Err(Trouble { cause: Cause::Denied, .. }) => Ok(None),
        answer => answer.map(Some),
    }
}

pub(super) async fn server(
    client: &Client,
    connection: &Connection,
    hello: &Hello,
    map: &Map,
) -> Result<(Promise, Wait), Trouble> {
    let (config, place) = (&client.config, &connection.place);
    // An operator can mend these while the program runs.
    let refuse =
        |problem: &str| Err(Trouble::unavailable(Cause::Other, format!("Redis at {place} {problem}")));
    if hello.role == "replica" {
        return Err(replica(place));
    }
    let version: Vec<u32> = hello.version.split('.').map_while(|part| part.parse().ok()).collect();
    if !version.is_empty() && version < vec![7, 2] {
        return Err(Trouble::misuse(format!(
            "Redis at {place} is of version {}; it needs Redis 7.2, or Valkey 8",
            hello.version
        )));
    }
    rights(client, connection).await?;

    let info: Option<String> =
        unless_denied(connection.ask(cmd("INFO").arg(&["memory", "replication"])).await)?;
    let told =
        |name: &str| info.as_deref()?.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    match (told("maxmemory_policy"), told("maxmemory")) {
        (Some("noeviction"), _) | (Some(_), Some("0")) => {}
        (Some(policy), _) => {
            return refuse(&format!(
                "evicts keys ({policy}), and what it forgets runs again: set `maxmemory-policy noeviction`"
            ));
        }
        (None, _) => warn(
            client,
            format!(
                "Redis at {place} does not say by `INFO` whether it evicts keys; it needs `maxmemory-policy noeviction`"
            ),
        ),
    }

    let mut wait =
        Wait { disk: config.wait_for_disk, replicas: config.wait_for_replicas, most: config.timeout };
    let mut crash = wait.disk && told("maxmemory_policy").is_some();
    if wait.disk {
        let without = "or accept that by `wait_for_disk(false)`";
        match connection.ask::<(u32, u32)>(cmd("WAITAOF").arg(&[1, 0, 1])).await {
            Ok(_) => {}
            Err(trouble) if trouble.error.to_string().contains("appendonly") => {
                return refuse(&format!(
                    "keeps no log, and what it forgets in a restart runs again: set `appendonly yes`, {without}"
                ));
            }
            Err(trouble)
                if trouble.cause == Cause::Denied && !trouble.error.to_string().contains("NOPERM") =>
            {
                warn(
                    client,
                    format!(
                        "Redis at {place} has no `WAITAOF`: outcomes are answered before they are on its disk"
                    ),
                );
                (wait.disk, crash) = (false, false);
            }
            Err(trouble) => return Err(trouble),
        }
        let settings: Option<HashMap<String, String>> =
            unless_denied(connection.ask(cmd("CONFIG").arg("GET").arg("*appendfsync*")).await)?;
        let setting = |name| Some(settings.as_ref()?.get(name)?.as_str());
        match setting("appendfsync") {
            Some("no") => {
                return refuse(&format!(
                    "never syncs its log, and a power loss takes half a minute of it: set `appendfsync always`, {without}"
                ));
            }
            // Valkey, and Redis 7.4 without the fix of redis/redis#13793, then answer `WAITAOF` before the sync.
            Some("everysec") => {
                warn(
                    client,
                    format!(
                        "Redis at {place} syncs once a second: each outcome waits for up to two, and some versions answer before the sync, so the store does not call itself durable; set `appendfsync always`"
                    ),
                );
                crash = false;
            }
            Some(_) => {}
            None => {
                warn(
                    client,
                    format!(
                        "Redis at {place} does not say by `CONFIG` how it syncs, so the store does not call itself durable"
                    ),
                );
                crash = false;
            }
        }
        if setting("no-appendfsync-on-rewrite") == Some("yes") {
            warn(
                client,
                format!(
                    "Redis at {place} has `no-appendfsync-on-rewrite yes`: while it saves, no outcome is answered"
                ),
            );
        }
    }

    let seen = lock(&client.marks.seen).clone();
    for (mark, held) in seen
        .iter()
        .filter(|(mark, _)| map.primary(client.slot(mark.as_bytes())).is_ok_and(|primary| primary == place))
    {
        match connection.ask::<Option<Vec<u8>>>(cmd("GET").arg(mark)).await {
            // Its slot is on its way to another node.
            Err(Trouble { cause: Cause::Ask(_), .. }) => {}
            found => compare(client, mark, held, found?)?,
        }
    }
    let replicas = told("connected_slaves").and_then(|count| count.parse::<u32>().ok());
    if let Some(all) = replicas.filter(|all| *all < wait.replicas) {
        let needed = wait.replicas;
        warn(
            client,
            format!(
                "Redis at {place} has {all} replicas, and {needed} are waited for: no outcome is answered until they are there"
            ),
        );
    }
    Ok((Promise { crash, failover: replicas.is_some_and(|all| wait.replicas >= all.max(1)) }, wait))
}

async fn rights(client: &Client, connection: &Connection) -> Result<(), Trouble> {
    let (key, has_queue) = (client.keys.named("mark"), client.keys.placement == Placement::OneNode);
    let mut commands: Vec<_> =
        OF_RECORDS.iter().chain(OF_QUEUES.iter().filter(|_| has_queue)).copied().collect();
    commands.extend(["evalsha 0 0", "script|load 0"]);
    commands.extend(client.is_cluster.then_some("asking"));
    commands.extend((client.config.wait_for_replicas > 0).then_some("wait 0 0"));
    let missing: Vec<String> = connection.ask(cmd("EVAL").arg(RIGHTS).arg(0).arg(&key).arg(commands)).await?;
    if missing.is_empty() {
        return Ok(());
    }
    let (place, keys) = (&connection.place, client.keys.named("*"));
    Err(Trouble::misuse(format!(
        "at {place} the user needs the keys `~{keys}`, and on them may not run {}: add these rights",
        missing.join(", ")
    )))
}

/// A server that has lost its data answers as if every id were new.
fn compare(client: &Client, mark: &str, held: &[u8], found: Option<Vec<u8>>) -> Result<(), Trouble> {
    if found.as_deref() == Some(held) {
        return Ok(());
    }
    let problem = "Redis has lost this store's data, so ids that were done would run again";
    if !client.config.wait_for_disk && client.config.wait_for_replicas == 0 {
        tracing::error!(
            prefix = client.config.prefix,
            mark,
            "{problem}; as no disk is waited for, the store goes on"
        );
        lock(&client.marks.seen).remove(mark);
        return Ok(());
    }
    let message = format!(
        "{problem} (the key {mark} is gone): restore it; a start without `must_exist` makes a new store"
    );
    Err(client
        .marks
        .lost
        .get_or_init(|| Trouble::new(Cause::Other, StoreErrorKind::Poisoned, message))
        .clone())
}

/// Also finds a server that was emptied while its connections stayed. It looks at one mark each time.
pub(crate) async fn still_there(client: &Client) -> Result<(), Trouble> {
    let marks = client.keys.marks();
    let Some(mark) = marks.get(rand::random_range(0..marks.len())) else { return Ok(()) };
    let held = lock(&client.marks.seen).get(mark).cloned();
    match held {
        Some(held) => compare(client, mark, &held, client.command(mark, cmd("GET").arg(mark)).await?),
        None => make_mark(client, mark).await,
    }
}

/// It has to last as long as the first record does.
async fn make_mark(client: &Client, mark: &str) -> Result<(), Trouble> {
    let mut call = Call::new(&MARK, true);
    call.key(mark);
    call.argument(Token::random().as_bytes());
    let reply = client.call(call).await?;
    let Some(redis::Value::BulkString(held)) = reply.values.into_iter().next() else {
        return Err(Trouble::odd());
    };
    lock(&client.marks.seen).insert(mark.to_owned(), held);
    Ok(())
}

pub(super) async fn at_start(client: &Client) -> Result<Promise, Trouble> {
    let (links, prefix, marks) = (client.all().await?, &client.config.prefix, client.keys.marks());
    let read = async |mark: &String| client.command::<Option<Vec<u8>>>(mark, cmd("GET").arg(mark)).await;
    let mut found = try_join_all(marks.iter().map(read)).await?;
    // A script that touches a mark which is gone leaves an empty one.
    found.iter_mut().for_each(|held| _ = held.take_if(|held| held.is_empty()));
    let missing = found.iter().filter(|held| held.is_none()).count();
    if missing > 0 && client.config.must_exist {
        return Err(Trouble::misuse(format!(
            "the store {prefix:?} must exist, and Redis has lost it or never had it: restore it, or connect once without `must_exist`"
        )));
    }
    if missing == marks.len() {
        let other =
            if client.keys.placement == Placement::ById { Placement::OneNode } else { Placement::ById };
        for mark in Keys::new(prefix, other).marks().iter().take(1) {
            if unless_denied(read(mark).await)?.flatten().is_some() {
                return Err(Trouble::misuse(format!(
                    "the store {prefix:?} was made with `Placement::{other:?}`: set that, or take another prefix"
                )));
            }
        }
        tracing::warn!(prefix, placement = ?client.keys.placement, "Redis has no store of this prefix, so a new one is made; if it had one, ids that were done run again");
    } else if missing > 0 {
        tracing::warn!(
            prefix,
            missing,
            "a part of the store is not there; unless another process is making it now, a node has lost its data"
        );
    }
    let (there, missing): (Vec<_>, Vec<_>) = marks.iter().zip(found).partition(|(_, held)| held.is_some());
    lock(&client.marks.seen).extend(there.into_iter().filter_map(|(mark, held)| Some((mark.clone(), held?))));
    try_join_all(missing.into_iter().map(|(mark, _)| make_mark(client, mark))).await?;
    Ok(Promise {
        crash: links.iter().all(|link| link.promise.crash),
        failover: links.iter().all(|link| link.promise.failover),
    })
}
