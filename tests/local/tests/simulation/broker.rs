//! A simulated broker: a partitioned log with a consumer group. Each partition reaches its owner through its own
//! `manual_source`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use einmal::worker::{Ack, Incoming, Lanes, Refetch, Source};
use einmal::{Delivery, Position};
use einmal_testkit::{Handle, ManualAck, Settlement, SourceController, manual_source};
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::process::Process;
use crate::world::{SECOND, World};
use crate::{FAULT_PHASE, checks};

pub(crate) const PARTITIONS: usize = 3;
/// A graceful revocation waits this long for deliveries in flight.
const REVOKE_LIMIT: Duration = Duration::from_secs(10);

/// How the handler treats a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Behaviour {
    Succeeds,
    IsSlow,
    FailsSometimes,
    AlwaysFails,
    IsRejected,
}

/// One operation. Its ID is its index in `Broker::messages`, and the log can contain it several times.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Message {
    pub(crate) partition: usize,
    pub(crate) key: usize,
    pub(crate) behaviour: Behaviour,
}

impl Message {
    /// Returns the message's lane. Messages in the same lane are processed in order.
    pub(crate) const fn lane(&self, lanes: Lanes) -> Option<usize> {
        match lanes {
            Lanes::Partition => Some(self.partition),
            Lanes::Key => Some(self.partition + PARTITIONS * self.key),
            Lanes::None => None,
        }
    }
}

#[derive(Default)]
pub(crate) struct Broker {
    pub(crate) has_format: bool,
    pub(crate) has_expiry: bool,
    pub(crate) has_keyless: bool,
    pub(crate) shares_missing_key: bool,
    /// Whether some deliveries are near their limit, so that ordered ones move into the store before they run.
    pub(crate) has_delivery_limit: bool,
    pub(crate) messages: Vec<Message>,
    pub(crate) partitions: [Partition; PARTITIONS],
}

#[derive(Default)]
pub(crate) struct Partition {
    /// The message IDs at each offset. There are several only with a format. A record without any is skipped, and
    /// follows a message of its key, as a tombstone follows a deletion.
    pub(crate) log: Vec<Vec<usize>>,
    pub(crate) settled: BTreeSet<usize>,
    owner: Option<Owner>,
    is_rebalancing: bool,
}

impl Partition {
    pub(crate) fn first_unsettled(&self) -> usize {
        (0..).find(|offset| !self.settled.contains(offset)).unwrap()
    }

    /// Returns the message that the skipped record at `offset` follows.
    fn id_before(&self, offset: usize) -> usize {
        *self.log[offset - 1].last().unwrap()
    }
}

struct Owner {
    process: Arc<Process>,
    controller: SourceController,
    handles: Vec<Handle>,
}

impl Owner {
    fn has_pending(&self) -> bool {
        self.handles.iter().any(|handle| handle.fate() == Settlement::Pending)
    }
}

/// How a partition leaves its owner.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Revocation {
    Graceful,
    /// The last offset commits are lost, and the old owner notices the revocation only after this time.
    Lost(Duration),
}

pub(crate) type DeliverySender = mpsc::Sender<Incoming<CheckedAck>>;

/// Checks the store at the moment of each acknowledgement.
pub(crate) struct CheckedAck {
    ack: ManualAck,
    world: Arc<World>,
    process: Arc<Process>,
    partition: usize,
    offset: usize,
}

impl Ack for CheckedAck {
    fn settle(self) {
        let Self { ack, world, process, partition, offset } = self;
        let ids = world.broker.lock().unwrap().partitions[partition].log[offset].clone();
        if ids.is_empty() {
            let id = world.broker.lock().unwrap().partitions[partition].id_before(offset);
            world.log(format_args!("{process} skips the record behind m{id} at {partition}/{offset}"));
            checks::on_skip(&world, id);
        }
        for id in ids {
            world.log(format_args!("{process} settles m{id} at {partition}/{offset}"));
            checks::on_settle(&world, id);
            crate::retries::check_sync(&world, id);
        }
        process.made_progress(&world);
        world.broker.lock().unwrap().partitions[partition].settled.insert(offset);
        ack.settle();
    }

    fn can_offload(&self) -> bool {
        self.world.scenario.controls.offloads
    }

    fn offload(&mut self) -> Option<Refetch> {
        let (world, partition, offset) = (Arc::clone(&self.world), self.partition, self.offset);
        if world.chance(30) {
            return None;
        }
        world.log(format_args!("{} offloads {partition}/{offset}", self.process));
        Some(Box::pin(async move {
            sleep(world.millis(0..if world.chance(2) { 3000 } else { 100 })).await;
            Some(world.broker.lock().unwrap().read(partition, offset))
        }))
    }
}

impl Broker {
    fn read(&self, partition: usize, offset: usize) -> Delivery {
        let record = self.record(partition, offset);
        if self.shares_missing_key && partition == 0 {
            einmal::__private::sharing_missing_key(record)
        } else {
            record
        }
    }

    fn record(&self, partition: usize, offset: usize) -> Delivery {
        let ids = &self.partitions[partition].log[offset];
        let position = Position::in_log("topic", partition as i32, offset as i64);
        let expires_at = ids.first().copied().and_then(crate::expiry::expires_at).filter(|_| self.has_expiry);
        if self.has_format {
            // The stored events of a padded record share one original.
            let padding = " ".repeat(offset % 2 * 1024);
            return Delivery::new(position, Some(format!("{ids:?}{padding}").into()))
                .with_expires_at(expires_at);
        }
        let Some(&id) = ids.first() else {
            let key = self.key(self.partitions[partition].id_before(offset));
            return Delivery::new(position, None).with_key(key.map(Bytes::from));
        };
        Delivery::new(position, Some(id.to_string().into()))
            .with_expires_at(expires_at)
            .with_key(self.key(id).map(Bytes::from))
            .with_headers(vec![("message-id".into(), Some(format!("m{id}").into()))])
    }

    pub(crate) fn key(&self, id: usize) -> Option<String> {
        match self.messages[id] {
            Message { key: 0, .. } if self.has_keyless => id.is_multiple_of(2).then(String::new),
            Message { partition, key, .. } => Some(format!("{partition}-{key}")),
        }
    }

    fn deliver(&mut self, partition: usize, offset: usize) {
        let mut delivery = self.read(partition, offset);
        if self.has_delivery_limit && offset % 7 >= 5 {
            delivery = einmal::__private::near_delivery_limit(delivery);
        }
        if let Some(owner) = &mut self.partitions[partition].owner {
            owner.handles.push(owner.controller.push(delivery));
        }
    }

    fn append(&mut self, partition: usize, ids: Vec<usize>) {
        self.partitions[partition].log.push(ids);
        self.deliver(partition, self.partitions[partition].log.len() - 1);
    }

    pub(crate) fn append_new(&mut self, message: Message) -> usize {
        let id = self.messages.len();
        self.messages.push(message);
        self.append(message.partition, vec![id]);
        id
    }

    /// Returns whether `process` owns a partition with unsettled deliveries.
    pub(crate) fn has_work_for(&self, process: &Arc<Process>) -> bool {
        let mut owners = self.partitions.iter().filter_map(|partition| partition.owner.as_ref());
        owners.any(|owner| Arc::ptr_eq(&owner.process, process) && owner.has_pending())
    }
}

/// Appends bursts of messages, a fifth of them duplicates, until the fault phase ends.
pub(crate) async fn produce(world: &Arc<World>) {
    let keys = if world.scenario.retries.is_some() { crate::retries::KEYS } else { 2 };
    while world.now() < FAULT_PHASE {
        let mut batches: [Vec<usize>; PARTITIONS] = Default::default();
        for _ in 0..world.pick(if world.scenario.inbox.is_some() { 1..20 } else { 1..10 }) {
            let mut broker = world.broker.lock().unwrap();
            let count = broker.messages.len();
            let id = if count > 0 && world.chance(20) {
                world.pick(count.saturating_sub(10)..count)
            } else {
                let behaviour = match world.pick(0..100) {
                    0..70 => Behaviour::Succeeds,
                    70..78 => Behaviour::IsSlow,
                    78..90 => Behaviour::FailsSometimes,
                    90..94 => Behaviour::AlwaysFails,
                    _ => Behaviour::IsRejected,
                };
                let message =
                    Message { partition: world.pick(0..PARTITIONS), key: world.pick(0..keys), behaviour };
                broker.messages.push(message);
                count
            };
            let partition = broker.messages[id].partition;
            let batch = &mut batches[partition];
            batch.push(id);
            if !world.scenario.has_format || world.chance(40) {
                broker.append(partition, std::mem::take(batch));
                if world.scenario.has_skips && world.chance(30) {
                    broker.append(partition, Vec::new());
                }
            }
        }
        for (partition, batch) in batches.into_iter().enumerate().filter(|(_, batch)| !batch.is_empty()) {
            world.broker.lock().unwrap().append(partition, batch);
        }
        sleep(world.millis(1..25_000)).await;
    }
}

/// Gives every partition without an owner to a running worker, starting at its committed offset.
pub(crate) fn assign_free_partitions(world: &Arc<World>) {
    let members: Vec<_> =
        world.live_processes().into_iter().filter_map(|process| Some((process.sender()?, process))).collect();
    let mut broker = world.broker.lock().unwrap();
    for number in 0..PARTITIONS {
        let partition = &mut broker.partitions[number];
        if partition.owner.is_some() || partition.is_rebalancing || members.is_empty() {
            continue;
        }
        let (sender, process) = members[world.pick(0..members.len())].clone();
        let (committed, end, (controller, mut source)) =
            (partition.first_unsettled(), partition.log.len(), manual_source());
        world.log(format_args!("{process} is assigned partition {number} at offset {committed}"));
        partition.settled.retain(|offset| *offset < committed);
        partition.owner = Some(Owner { process: Arc::clone(&process), controller, handles: Vec::new() });
        (committed..end).for_each(|offset| broker.deliver(number, offset));
        let world = Arc::clone(world);
        tokio::spawn(async move {
            while let Some(Incoming { delivery, assignment, ack }) = source.next().await {
                let (world, process) = (Arc::clone(&world), Arc::clone(&process));
                let offset = delivery.position().offset().unwrap().try_into().unwrap();
                let (ack, closing) = (
                    CheckedAck { ack, world, process, partition: number, offset },
                    assignment.closing.clone(),
                );
                closing.run_until_cancelled(sender.send(Incoming { delivery, assignment, ack })).await;
            }
        });
    }
}

pub(crate) async fn rebalance(world: &Arc<World>, number: usize, revocation: Revocation) {
    let update =
        |change: &dyn Fn(&mut Partition)| change(&mut world.broker.lock().unwrap().partitions[number]);
    let Some(owner) = world.broker.lock().unwrap().partitions[number].owner.take() else { return };
    world.log(format_args!("{} loses partition {number}: {revocation:?}", owner.process));
    match revocation {
        Revocation::Graceful => {
            update(&|partition| partition.is_rebalancing = true);
            owner.controller.close();
            world.wait_until(REVOKE_LIMIT, || !owner.has_pending()).await;
            owner.controller.lose();
            sleep(world.millis(0..3000)).await;
            update(&|partition| partition.is_rebalancing = false);
            assign_free_partitions(world);
        }
        Revocation::Lost(unnoticed_for) => {
            update(&|partition| {
                let committed = partition.first_unsettled().saturating_sub(world.pick(0..5));
                partition.settled.retain(|offset| *offset < committed);
            });
            // A consumer learns of the loss before it is assigned the same partition again.
            let is_assigned_again = || {
                let broker = world.broker.lock().unwrap();
                broker.partitions[number]
                    .owner
                    .as_ref()
                    .is_some_and(|new| Arc::ptr_eq(&new.process, &owner.process))
            };
            assign_free_partitions(world);
            world.wait_until(unnoticed_for, is_assigned_again).await;
            owner.controller.lose();
        }
    }
    sleep(SECOND).await;
    if owner.handles.iter().any(|handle| handle.fate() == Settlement::SettledTooLate) {
        world
            .violation(format!("{} settled a delivery of partition {number} after losing it", owner.process));
    }
}

/// Frees the partitions of a worker that has ended.
pub(crate) fn leave_group(world: &Arc<World>, process: &Arc<Process>) {
    for partition in &mut world.broker.lock().unwrap().partitions {
        if let Some(owner) = partition.owner.take_if(|owner| Arc::ptr_eq(&owner.process, process)) {
            owner.controller.lose();
        }
    }
    assign_free_partitions(world);
}
