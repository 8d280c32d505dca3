//! [`StoreFormat`], which says how an embedded store encodes its records.

use std::fmt;

/// The on-disk format of an embedded store. Every new, imported or reset store is compact. A store in the original
/// format keeps it until it is [converted](super::EmbeddedStore::convert).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum StoreFormat {
    /// The format of older stores. It has a [looser size limit](super::EmbeddedConfigBuilder::max_bytes).
    Original,
    /// Completed IDs take less space and are cheaper to expire.
    #[default]
    Compact,
}

impl StoreFormat {
    /// Returns the number that identifies the format on disk.
    pub(crate) const fn version(self) -> u8 {
        match self {
            Self::Original => 1,
            Self::Compact => 2,
        }
    }

    pub(crate) fn from_version(stored: &[u8]) -> Option<Self> {
        [Self::Original, Self::Compact].into_iter().find(|format| stored == [format.version()])
    }
}

impl fmt::Display for StoreFormat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Original => "original",
            Self::Compact => "compact",
        })
    }
}
