//! The checks of a new connection, because a failover brings another server's settings, and the marks that show a lost store.

use std::collections::{HashMap, HashSet};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use einmal::StoreErrorKind;
use einmal::claim::Token;
use futures_util::future::try_join_all;
use rand::seq::IndexedRandom;
use redis::cmd;

use super::connection::{Connection, Hello};
use super::lane::Wait;
use super::map::{Map, replica};
use super::settings::{Readable, Settings};
use super::trouble::{Cause, Trouble};
use super::{Call, Client, rollback};
use crate::address::Place;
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

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(super) fn warn(client: &Client, problem: String) {
    if lock(&client.marks.said).insert(problem.clone()) {
        tracing::warn!("{problem}");
    }
}

/// `None` where the user may not ask, or the server has no such command.
pub(super) fn unless_denied<T>(answer: Result<T, Trouble>) -> Result<Option<T>, Trouble> {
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
) -> Result<(Promise, Wait, Readable), Trouble> {
    let (config, place) = (&client.config, &connection.place);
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

    let mut settings =
        Settings::read(connection, Readable { info: true, config: config.wait_for_disk }).await?;
    let mut wait =
        Wait { disk: config.wait_for_disk, replicas: config.wait_for_replicas, most: config.timeout };
    if wait.disk {
        match connection.ask::<(u32, u32)>(cmd("WAITAOF").arg(&[1, 0, 1])).await {
            Ok(_) => {}
            Err(trouble) if trouble.error.to_string().contains("appendonly") => settings.has_no_aof = true,
            Err(trouble)
                if trouble.cause == Cause::Denied && !trouble.error.to_string().contains("NOPERM") =>
            {
                warn(
                    client,
                    format!(
                        "Redis at {place} has no `WAITAOF`: outcomes are answered before they are on its disk"
                    ),
                );
                wait.disk = false;
            }
            Err(trouble) => return Err(trouble),
        }
    }
    let promise = settings.judge(client, place, wait)?;

    let seen = lock(&client.marks.seen).clone();
    for (mark, held) in seen.iter().filter(|(mark, _)| is_on(client, mark, place, map)) {
        match connection.ask::<Option<Vec<u8>>>(cmd("GET").arg(mark)).await {
            // Its slot is on its way to another node.
            Err(Trouble { cause: Cause::Ask(_), .. }) => {}
            found => {
                if found?.as_ref() != Some(held) {
                    mark_is_gone(client, mark, place, map)?;
                    break;
                }
            }
        }
    }
    rollback::check(client, connection, map, &settings, true).await?;
    // A durable store could read both at first, and must notice when it can again.
    let readable =
        if client.is_durable { Readable { info: true, config: true } } else { settings.readable() };
    Ok((promise, wait, readable))
}

fn is_on(client: &Client, mark: &str, place: &Place, map: &Map) -> bool {
    map.is_primary(place, client.slot(mark.as_bytes()))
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
fn mark_is_gone(client: &Client, mark: &str, place: &Place, map: &Map) -> Result<(), Trouble> {
    let problem = "Redis has lost this store's data, so ids that were done would run again";
    if !client.config.wait_for_disk && client.config.wait_for_replicas == 0 {
        client.last_writes.forget(place, map);
        let mut seen = lock(&client.marks.seen);
        // A new connection and the periodic check can find the same loss.
        if seen.contains_key(mark) {
            seen.retain(|other, _| !is_on(client, other, place, map));
            let problem =
                format!("{problem} (the key {mark} is gone); as no disk is waited for, the store goes on");
            client.monitor.data_lost("all", problem);
        }
        return Ok(());
    }
    let lost = client.marks.lost.get_or_init(|| {
        let message = format!(
            "{problem} (the key {mark} is gone): restore it; a start without `must_exist` makes a new store"
        );
        client.monitor.store_gone(&message);
        Trouble::new(Cause::Other, StoreErrorKind::Poisoned, message)
    });
    Err(lost.clone())
}

/// Finds a server that was emptied while its connections stayed. It reads one of the server's marks each time.
pub(super) async fn still_there(client: &Client, place: &Place, map: &Map) -> Result<(), Trouble> {
    let mut marks = client.keys.marks();
    marks.retain(|mark| is_on(client, mark, place, map));
    let Some(mark) = marks.choose(&mut rand::rng()) else { return Ok(()) };
    let held = lock(&client.marks.seen).get(mark).cloned();
    if held.is_some() && held != client.command(mark, cmd("GET").arg(mark)).await? {
        mark_is_gone(client, mark, place, map)?;
    }
    marks.retain(|mark| !lock(&client.marks.seen).contains_key(mark));
    try_join_all(marks.iter().map(|mark| make_mark(client, mark))).await.map(drop)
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
