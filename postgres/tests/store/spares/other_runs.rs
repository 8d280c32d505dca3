//! Tests that runs which the user's code precedes always use the pool.

use std::time::Duration;

use einmal::TransactionalStore;
use futures_util::FutureExt;

use super::{ONE_SLOT, Pool, Rig, Running, new_id};
use crate::common::claim;

pub(super) async fn only_a_direct_run_takes_or_leaves_a_connection<P: Pool>() {
    let Some(rig) = Rig::<P>::create(ONE_SLOT).await else { return };
    let (claim, slot) = (claim(&rig.inbox, &new_id()).await, rig.slot());
    rig.leave_spare().await;
    let (slot, before) = (slot.await, rig.acquired());
    slot.record_run(&claim, Duration::ZERO, Duration::MAX);
    let tx = rig.inbox.begin(&claim).await.unwrap();
    assert!(rig.acquired() > before);

    let mut waiter = rig.slot();
    assert!(waiter.as_mut().now_or_never().is_none());
    assert!(rig.commit(Running { claim, tx, slot }, None).await);
    rig.until_idle_without_expiry().await;
}
