//! The one way into a run: decides what a message needs next, and so whether it may be claimed.
//!
//! The key gate, the lanes and the handover of followers all ask here. They ask again after each wait, because a key can
//! become held, and content can be offloaded, at any time.

use crate::worker::state::content::Content;
use crate::worker::state::handovers::KeyState;
use crate::worker::state::in_flight::InFlight;

/// What a message needs next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::worker) enum Step {
    /// Fetch its content again.
    Load,
    /// Decode it, or find the ID that it needs for its next step.
    Identify,
    /// Load the held keys of its assignment.
    LoadHeldKeys,
    /// Ask the store about its key, before its claim.
    LookUpKey,
    /// Move it into the store, behind an earlier message of its key. It must not start.
    Follow,
    /// Move it into the store, because it is near its delivery limit.
    LeaveBroker,
    /// The store has not taken it, and a claim finds out why.
    ClaimAfterRefusal,
    /// Claim it, and ask the store about its key meanwhile.
    ClaimAndLookUp,
    Claim,
}

impl Step {
    pub(in crate::worker) const fn allows_claim(self) -> bool {
        matches!(self, Self::Claim | Self::ClaimAndLookUp | Self::ClaimAfterRefusal)
    }

    pub(in crate::worker) const fn is_handover(self) -> bool {
        matches!(self, Self::Follow | Self::LeaveBroker)
    }
}

/// Everything that the next step depends on.
#[derive(Clone, Copy, Debug)]
struct Facts {
    content: ContentState,
    id: IdState,
    key: KeyState,
    must_leave_broker: bool,
    was_refused: bool,
    /// Whether the next attempt would take an unused claim for an interrupted run.
    recovers: bool,
}

#[derive(Clone, Copy, Debug)]
enum ContentState {
    Loaded,
    Undecoded,
    Offloaded,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum IdState {
    Known,
    /// Nothing has looked for it yet, or the lookup has not responded.
    Pending,
    /// It has none, so it is skipped or dead-lettered, and overtakes nothing.
    Missing,
    /// It was stored under a stand-in ID, and may have a real one by now.
    StandIn,
}

fn next_step(facts: Facts) -> Step {
    match facts.content {
        ContentState::Offloaded => return Step::Load,
        ContentState::Undecoded => return Step::Identify,
        ContentState::Loaded => {}
    }
    if facts.id == IdState::StandIn {
        return Step::Identify;
    }
    let belongs_in_store = facts.key == KeyState::Held || facts.must_leave_broker;
    match facts.key {
        KeyState::NotLoaded => Step::LoadHeldKeys,
        KeyState::NotLookedUp if facts.recovers || belongs_in_store => Step::LookUpKey,
        _ if belongs_in_store && facts.id != IdState::Missing => step_towards_store(facts),
        KeyState::NotLookedUp => Step::ClaimAndLookUp,
        KeyState::Free | KeyState::Held => Step::Claim,
    }
}

fn step_towards_store(facts: Facts) -> Step {
    if facts.id == IdState::Pending {
        Step::Identify
    } else if facts.was_refused {
        Step::ClaimAfterRefusal
    } else if facts.key == KeyState::Held {
        Step::Follow
    } else {
        Step::LeaveBroker
    }
}

impl InFlight {
    /// Returns the next step of a message that is first in its lane or its key.
    pub(in crate::worker) fn first_step(&self) -> Step {
        let key = if self.lacks_held_keys() { KeyState::NotLoaded } else { self.key_state() };
        next_step(self.facts(key))
    }

    /// Returns the next step once [`first_step`](Self::first_step) has been asked of this message, or of one ahead of it.
    /// They share their assignment, so this saves the lock that guards its state.
    pub(in crate::worker) fn next_step(&self) -> Step {
        next_step(self.facts(self.key_state()))
    }

    fn facts(&self, key: KeyState) -> Facts {
        let content = match self.content {
            Content::Loaded(_) => ContentState::Loaded,
            Content::Undecoded(_) => ContentState::Undecoded,
            Content::Offloaded(_) => ContentState::Offloaded,
        };
        let id = match self.message.dedup_key() {
            Some(_) => IdState::Known,
            None if self.message.awaits_real_id() => IdState::StandIn,
            None if self.message.is_identified() => IdState::Missing,
            None => IdState::Pending,
        };
        Facts {
            content,
            id,
            key,
            must_leave_broker: self.must_leave_broker(),
            was_refused: self.handover.was_refused,
            recovers: self.shared.flow.recovers(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::ContentState::{Loaded, Offloaded, Undecoded};
    use super::IdState::{Known, Missing, Pending, StandIn};
    use super::KeyState::{Free, Held, NotLoaded, NotLookedUp};
    use super::*;

    const HEALTHY: Facts = Facts {
        content: Loaded,
        id: Known,
        key: Free,
        must_leave_broker: false,
        was_refused: false,
        recovers: false,
    };

    #[test]
    fn message_takes_the_step_of_the_table() {
        let follower = Facts { key: Held, ..HEALTHY };
        let near_limit = Facts { must_leave_broker: true, ..HEALTHY };
        for (facts, expected) in [
            (HEALTHY, Step::Claim),
            // The task that claims it finds its ID.
            (Facts { id: Pending, ..HEALTHY }, Step::Claim),
            (Facts { id: Missing, ..HEALTHY }, Step::Claim),
            (Facts { id: StandIn, ..HEALTHY }, Step::Identify),
            (Facts { content: Offloaded, ..follower }, Step::Load),
            (Facts { content: Undecoded, ..follower }, Step::Identify),
            (Facts { key: NotLoaded, ..near_limit }, Step::LoadHeldKeys),
            (Facts { key: NotLookedUp, ..HEALTHY }, Step::ClaimAndLookUp),
            (Facts { key: NotLookedUp, recovers: true, ..HEALTHY }, Step::LookUpKey),
            (follower, Step::Follow),
            (Facts { must_leave_broker: true, ..follower }, Step::Follow),
            (Facts { id: Pending, ..follower }, Step::Identify),
            (Facts { id: Missing, ..follower }, Step::Claim),
            (Facts { was_refused: true, ..follower }, Step::ClaimAfterRefusal),
            (near_limit, Step::LeaveBroker),
            (Facts { key: NotLookedUp, ..near_limit }, Step::LookUpKey),
            (Facts { id: Pending, ..near_limit }, Step::Identify),
            (Facts { was_refused: true, ..near_limit }, Step::ClaimAfterRefusal),
            // Its key was released after the refusal.
            (Facts { was_refused: true, ..HEALTHY }, Step::Claim),
            (Facts { was_refused: true, key: NotLookedUp, ..HEALTHY }, Step::ClaimAndLookUp),
        ] {
            assert_eq!(next_step(facts), expected, "{facts:?}");
        }
    }
}
