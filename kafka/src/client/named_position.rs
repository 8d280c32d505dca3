//! The part of a commit's metadata that names the last position which the store had saved.
//!
//! Its form is `<generation>.<offset>`, followed by `@<server>` if the consumer rereads after a failover. Brokers retain
//! it across upgrades, so it must not change.

use std::fmt;

use einmal::__private::{SavedPosition, ServerId, StoredPositions};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NamedPosition {
    pub(crate) position: SavedPosition,
    /// The server that has the outcomes of all committed messages from `position` on.
    pub(crate) server: Option<ServerId>,
}

impl NamedPosition {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let hex = |digits| u64::from_str_radix(digits, 16).ok();
        let (position, server) = match text.split_once('@') {
            Some((position, server)) => (position, Some(ServerId(hex(server)?))),
            None => (text, None),
        };
        let (generation, offset) = position.split_once('.')?;
        let position = SavedPosition { generation: hex(generation)?, offset: offset.parse().ok()? };
        Some(Self { position, server })
    }

    /// Returns whether the store has a lower position. A missing one proves nothing, because old rows are removed.
    pub(crate) fn is_ahead_of(self, stored: &StoredPositions, log: &str, partition: i32) -> bool {
        stored.get(log, partition).is_some_and(|stored| {
            stored.generation == self.position.generation && stored.offset < self.position.offset
        })
    }
}

impl fmt::Display for NamedPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}.{}", self.position.generation, self.position.offset)?;
        self.server.map_or(Ok(()), |ServerId(server)| write!(f, "@{server:x}"))
    }
}
