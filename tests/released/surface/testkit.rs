use std::fmt::Debug;
use std::future::Ready;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use einmal::worker::{Ack, Source};
use einmal::{Clock, DedupStore, Delivery, MemoryStore, Timestamp};
use einmal_testkit::conformance::{Bounds, Case};
use einmal_testkit::{
    Duplicator, Fate, Fault, Faults, FaultyStore, Hand, HandAck, HandSource, Handle, ManualClock, Method,
    Redelivered, conformance,
};

use super::{OwnHarness, With, has};

pub fn testkit() {
    let _: fn() -> ManualClock = ManualClock::new;
    let _: fn(&ManualClock) -> Arc<dyn Clock> = ManualClock::shared;
    let _: fn(&ManualClock, Duration) = ManualClock::advance;
    let _: fn(&ManualClock) -> Option<Duration> = ManualClock::advance_to_next;
    let _: fn(&ManualClock, i64) = ManualClock::step_wall;
    let _: fn(&ManualClock, Timestamp) = ManualClock::set_wall;
    let _: fn(&ManualClock) -> usize = ManualClock::sleepers;
    has!(ManualClock: Clone, Debug, Default, Send, Sync, Unpin, Clock);

    let _: Timestamp = einmal_testkit::START;

    let _: fn(u64) -> Duplicator = Duplicator::new;
    let _: With<Duplicator, f64> = Duplicator::adjacent;
    let _: fn(Duplicator, f64, usize) -> Duplicator = Duplicator::far;
    let _: fn(Duplicator, f64, usize) -> Duplicator = Duplicator::repeated;
    let _: fn(&Duplicator, [String; 1], fn(&String) -> String) -> Redelivered<String, String> =
        Duplicator::apply;
    has!(Duplicator: Copy, Clone, Debug, PartialEq, Send, Sync, Unpin);

    let _: fn(Vec<String>, Vec<u32>) -> Redelivered<String, u32> =
        |stream, distinct| Redelivered { stream, distinct };
    let _: fn(&Redelivered<String, u32>) -> usize = Redelivered::<String, u32>::repeats;
    has!(Redelivered<String, u32>: Clone, Debug, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(&Fault) = |it| match it {
        Fault::ErrorBefore
        | Fault::ErrorDuring
        | Fault::ErrorAfter
        | Fault::HangBefore
        | Fault::ReplyLost => (),
    };
    let _ = Fault::ALL;
    let _ = Fault::ERRORS;
    has!(Fault: Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Send, Sync, Unpin);

    let _: fn(&Faults, Method, u64, Fault) = Faults::at;
    let _: fn(&Faults, bool) = Faults::down;
    let _: fn(&Faults, bool) = Faults::settles_down;
    let _: fn(&Faults, u64, f64, &[Fault]) = Faults::seeded;
    let _: fn(&Faults) = Faults::clear;
    let _: fn(&Faults) = Faults::release;
    let _: fn(&Faults) -> usize = Faults::hanging;
    let _: fn(&Faults, Method) -> u64 = Faults::calls;
    let _: fn(&Faults, Method, Fault) -> u64 = Faults::injected;
    let _: fn(&Faults) -> u64 = Faults::total;
    has!(Faults: Clone, Debug, Default, Send, Sync, Unpin);

    let _: fn(MemoryStore) -> FaultyStore<MemoryStore> = FaultyStore::<MemoryStore>::new;
    let _: fn(&FaultyStore<MemoryStore>) -> &MemoryStore = FaultyStore::<MemoryStore>::inner;
    let _: fn(&FaultyStore<MemoryStore>) -> Faults = FaultyStore::<MemoryStore>::faults;
    has!(FaultyStore<MemoryStore>: Clone, Debug, Send, Sync, Unpin, DedupStore);

    let _: fn(&Method) = |it| match it {
        Method::ClaimMany
        | Method::SettleMany
        | Method::Get
        | Method::Forget
        | Method::Force
        | Method::ExpiredClaims
        | Method::PurgeExpired
        | Method::Stats => (),
    };
    has!(Method: Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Send, Sync, Unpin);

    let _: fn(&Fate) = |it| match it {
        Fate::Pending | Fate::Settled | Fate::SettledTooLate | Fate::Dropped => (),
    };
    has!(Fate: Copy, Clone, Debug, PartialEq, Eq, Hash, Send, Sync, Unpin);

    let _: fn(&mut Hand, Delivery) -> Handle = Hand::push;
    let _: fn(&Hand) = Hand::close;
    let _: fn(&Hand) = Hand::lose;
    let _: fn(&mut Hand) = Hand::reassign;
    let _: fn(&mut Hand) = Hand::end;
    let _: fn(&Hand) -> Vec<usize> = Hand::settled;
    let _: fn(&Hand) -> usize = Hand::taken;
    has!(Hand: Debug, Send, Sync, Unpin);

    has!(HandAck: Debug, Send, Sync, Unpin, Ack);

    has!(HandSource: Debug, Send, Sync, Unpin, Source);

    let _: fn(&Handle) -> usize = Handle::number;
    let _: fn(&Handle) -> Fate = Handle::fate;
    has!(Handle: Clone, Debug, Send, Sync, Unpin);

    let _: fn() -> (Hand, HandSource) = einmal_testkit::hand_source;

    let _: fn(usize, usize) -> Bounds =
        |max_keys, max_keys_per_scope| Bounds { max_keys, max_keys_per_scope };
    has!(Bounds: Copy, Clone, Debug, Default, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(&Case<OwnHarness>) -> &'static str = |it| it.name;
    has!(Case<OwnHarness>: Debug, Send, Sync, Unpin);

    let _: fn() -> Vec<Case<OwnHarness>> = conformance::cases;

    let _: fn(Ready<u8>) -> u8 = conformance::block_on;
}
