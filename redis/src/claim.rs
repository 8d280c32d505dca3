//! Claims. A script decides them; but where only repeats come, as after a rebalance, a plain read answers at less cost.

use std::sync::atomic::Ordering;

use einmal::DedupKey;
use einmal::claim::{ClaimAnswer, ClaimRequest, state};
use einmal::store::Groups;
use futures_util::future::join_all;

use crate::client::trouble::{Cause, Trouble};
use crate::client::{Call, Client};
use crate::record::{self, Caller};
use crate::scripts::{CLAIM, CLAIM_WHEN_FULL, READ};
use crate::verbs::{Answer, Item, Said, said};

/// After so many calls in a row that were all repeats, the next is read first. If it is none, that has cost a round trip.
const MANY_REPEATS: u32 = 8;

impl Item for ClaimRequest {
    type Answer = ClaimAnswer;
    const BEHIND: ClaimAnswer = ClaimAnswer::Behind;

    fn key(&self) -> &DedupKey {
        &self.key
    }

    fn group(&self) -> Option<u32> {
        self.group
    }

    fn saw(groups: &mut Groups, group: Option<u32>, answer: &Answer<ClaimAnswer>) {
        groups.saw_claim(group, answer);
    }

    async fn send(client: &Client, items: &[&Self]) -> Vec<Answer<ClaimAnswer>> {
        let repeats = client.repeats.load(Ordering::Relaxed);
        // In a Cluster keys have different slots, and each would be two commands.
        if repeats >= MANY_REPEATS
            && !client.is_cluster
            && let Some(answers) = read(client, items).await
        {
            return answers;
        }
        let answers = decide(client, items).await;
        if answers.iter().all(|answer| answer.as_ref().is_ok_and(is_outcome)) {
            client.repeats.fetch_add(1, Ordering::Relaxed);
        } else {
            client.repeats.store(0, Ordering::Relaxed);
        }
        answers
    }
}

const fn is_outcome(answer: &ClaimAnswer) -> bool {
    matches!(answer, ClaimAnswer::Completed(_) | ClaimAnswer::Failed(_))
}

/// `None` unless each has an outcome that is durable, or the call fails.
async fn read(client: &Client, items: &[&ClaimRequest]) -> Option<Vec<Answer<ClaimAnswer>>> {
    let mut call = Call::new(&READ, false);
    items.iter().for_each(|item| call.put_key(|name| client.keys.put_record(&item.key, name)));
    let reply = match client.call(call).await {
        Ok(reply) => reply,
        Err(trouble) => return Some(items.iter().map(|_| Err(trouble.error.clone())).collect()),
    };
    let mut answers = Vec::with_capacity(items.len());
    for (item, said) in items.iter().zip(said(Ok(reply), items.iter().map(|item| &item.key))) {
        let Ok(Said::Found(found)) = &said else { return None };
        let (_, answer) = state::claim(found.record.as_ref(), item, found.now, found.fence());
        if !is_outcome(&answer) || found.is_young() {
            return None;
        }
        answers.push(Ok(answer));
    }
    Some(answers)
}

async fn decide(client: &Client, items: &[&ClaimRequest]) -> Vec<Answer<ClaimAnswer>> {
    let call = |script| {
        let (mut call, caller) = (Call::new(script, false), Caller::new());
        for item in items {
            call.put_key(|name| client.keys.put_record(&item.key, name));
            call.put_argument(|bytes| record::put_claim(item, caller, bytes));
        }
        call
    };
    let reply = match client.call(call(&CLAIM)).await {
        Err(Trouble { cause: Cause::NoMemory, .. }) => client.call(call(&CLAIM_WHEN_FULL)).await,
        reply => reply,
    };
    let mut young = Vec::new();
    let answer = |(at, (item, said)): (usize, (&&ClaimRequest, Answer<Said>))| {
        let found = match said? {
            Said::Behind => return Ok(ClaimAnswer::Behind),
            said => said.found()?,
        };
        let answer =
            found.agreed(&item.key, state::claim(found.record.as_ref(), item, found.now, found.fence()))?;
        if is_outcome(&answer) && found.is_young() {
            young.push((at, item.key.clone(), found));
        }
        Ok(answer)
    };
    let said = said(reply, items.iter().map(|item| &item.key));
    let mut answers: Vec<_> = items.iter().zip(said).enumerate().map(answer).collect();
    let vouched = young.into_iter().map(async |(at, key, found)| (at, found.vouch(client, &key).await));
    for (at, vouched) in join_all(vouched).await {
        if let (Some(answer), Err(error)) = (answers.get_mut(at), vouched) {
            *answer = Err(error);
        }
    }
    answers
}
