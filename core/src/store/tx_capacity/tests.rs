//! Tests of the order in which slots are granted.

use super::*;

#[test]
fn workers_leave_a_slot_to_routes() {
    let capacity = TxCapacity::new(PoolSize::Dedicated(4), Duration::ZERO);
    capacity.reserve_for_routes();
    let workers: Vec<_> = (0..4).map(|_| capacity.request(&TxShare::default(), None)).collect();
    assert_eq!(workers.iter().filter(|slot| slot.is_granted()).count(), 3);
    for _ in 0..2 {
        assert!(capacity.request(&capacity.0.routes, None).is_granted());
    }
}

#[test]
fn jobs_and_requests_take_turns_for_the_only_slot() {
    let capacity = TxCapacity::new(PoolSize::Shared(2), Duration::ZERO);
    let (jobs, webhook) = (TxShare::default(), TxShare::default());
    webhook.mark_as_requests();
    let request = |name| {
        let share = match name {
            'j' => &jobs,
            'w' => &webhook,
            _ => &capacity.0.routes,
        };
        (name, capacity.request(share, None))
    };
    let mut slots = Vec::from_iter("jjjjjrwrw".chars().map(request));
    let mut turns = String::new();
    while let Some(index) = slots.iter().position(|(_, slot)| capacity.state().holders.contains(&slot.ticket))
    {
        turns.push(slots.remove(index).0);
    }
    assert_eq!(turns, "jrjwjrjwj");
}
