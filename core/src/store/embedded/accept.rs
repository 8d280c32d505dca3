//! Accepting keys, all or none. They are taken one by one, and given back if one can't be had: nothing is waited for meanwhile.

use tokio::sync::oneshot;

use super::handle::Handle;
use super::queue::Beside;
use super::shared::{Shared, Write};
use super::table::Entry;
use super::writer::Job;
use crate::claim::Record;
use crate::claim::state::Change;
use crate::clock::Timestamp;
use crate::error::{StoreError, StoreErrorKind};
use crate::store::counts::make_room;
use crate::store::queue::{AcceptAnswer, AcceptRequest, accept};

/// A key that is kept from others until its write has ended.
struct Accepted {
    write: Write,
    record: Record,
    is_new: bool,
}

enum Stopped {
    Wait(oneshot::Receiver<()>),
    Error(StoreError),
}

impl From<StoreError> for Stopped {
    fn from(error: StoreError) -> Self {
        Self::Error(error)
    }
}

impl Handle {
    pub(super) async fn accept(&self, requests: &[AcceptRequest]) -> Result<Vec<AcceptAnswer>, StoreError> {
        let (mut steps, mut more) = (make_room(), true);
        loop {
            let (permit, now, mut accepted) = (self.permit().await?, self.shared.time.now(), Vec::new());
            let answers = requests.iter().map(|request| self.shared.accept(request, now, &mut accepted));
            let stopped = match answers.collect() {
                Ok(answers) if accepted.is_empty() => return Ok(answers),
                Ok(answers) => {
                    let (done, verdict) = oneshot::channel();
                    permit.send(Job::Write {
                        writes: accepted.into_iter().map(|key| key.write).collect(),
                        done,
                    });
                    return self.verdict(verdict).await.map(|_| answers);
                }
                Err(stopped) => stopped,
            };
            drop(permit);
            accepted.into_iter().for_each(|key| self.shared.give_back(&key));
            match stopped {
                Stopped::Wait(ended) => drop(ended.await),
                Stopped::Error(error) => {
                    let step = steps.next().filter(|_| more && error.kind() == StoreErrorKind::Full);
                    more = self.purge(step.ok_or(error)?).await?.more;
                }
            }
        }
    }
}

impl Shared {
    fn accept(
        &self,
        request: &AcceptRequest,
        now: Timestamp,
        accepted: &mut Vec<Accepted>,
    ) -> Result<AcceptAnswer, Stopped> {
        self.check()?;
        let (key, fence) = (&request.key, self.fences.next()?);
        if let Some(earlier) = accepted.iter().find(|earlier| earlier.write.key == *key) {
            return Ok(accept(Some(&earlier.record), request, now, fence).1);
        }
        let mut shard = self.table.lock(key);
        let old = match shard.get_mut(key) {
            Some(Entry { write: Some(waiters), .. }) => return Err(Stopped::Wait(waiters.join())),
            Some(entry) => Some(entry.record.clone()),
            None => self.read(key)?.map(|(record, _)| record),
        };
        let (record, answer) = match accept(old.as_ref(), request, now, fence) {
            (Change::Put(record), answer) => (record, answer),
            (_, answer) => return Ok(answer),
        };
        let is_new = old.is_none();
        if is_new {
            self.space.check(|| self.counts.keys()).map_err(|error| error.with_scope(key.scope()))?;
            self.counts.add(key.scope())?;
            // Readers see an expired record, which is none. Claims wait for its write.
            let record = Record { expires_at: Timestamp::MIN, ..record.clone() };
            shard.insert(key.clone(), Entry { record, on_disk: None, slot: None, write: None });
        }
        let mut write = self.begin_write(&mut shard, key, Change::Put(record.clone()))?;
        write.beside = Some(Beside::Accepted(Box::new(request.entry.clone())));
        accepted.push(Accepted { write, record, is_new });
        Ok(answer)
    }

    fn give_back(&self, Accepted { write, is_new, .. }: &Accepted) {
        if *is_new {
            self.table.lock(&write.key).remove(&write.key);
            self.counts.subtract(write.key.scope());
        } else {
            self.not_written(&write.key);
        }
    }
}
