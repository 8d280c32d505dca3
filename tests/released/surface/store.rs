use std::error::Error;
use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use einmal::claim::{ClaimAnswer, SettleAnswer};
use einmal::store::embedded::{
    EmbeddedConfig, EmbeddedConfigBuilder, EmbeddedStore, EmbeddedTx, EmbeddedView, WritePoint,
};
use einmal::store::fjall::Fjall;
use einmal::store::sled::Sled;
use einmal::store::{Groups, StoreTime, TimeMark};
use einmal::{
    Capabilities, Clock, DedupKey, DedupStore, Durability, Exported, Imported, Incomplete, InvalidSetting,
    MemoryConfig, MemoryStore, MessageId, Purged, Reset, Scope, Stats, StoreError, StoreErrorKind, Timestamp,
    TransactionalStore, TxAnswer, Verified,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{With, has};

pub fn store() {
    let _: fn(StoreErrorKind, &'static str) -> StoreError = StoreError::new;
    let _: With<StoreError, &DedupKey> = StoreError::with_key;
    let _: With<StoreError, &Scope> = StoreError::with_scope;
    let _: With<StoreError, &'static str> = StoreError::with_source;
    let _: fn(&StoreError) -> StoreErrorKind = StoreError::kind;
    let _: fn(&StoreError) -> bool = StoreError::is_retryable;
    let _: fn(&StoreError) -> bool = StoreError::is_fatal;
    has!(StoreError: Clone, Debug, Display, Error, Send, Sync, Unpin);

    let _: [StoreErrorKind; 8] = [
        StoreErrorKind::Unavailable,
        StoreErrorKind::Full,
        StoreErrorKind::Undecodable,
        StoreErrorKind::Poisoned,
        StoreErrorKind::Locked,
        StoreErrorKind::Corrupt,
        StoreErrorKind::Closed,
        StoreErrorKind::Misuse,
    ];
    has!(StoreErrorKind: Copy, Clone, Debug, PartialEq, Eq, Hash, Send, Sync, Unpin);

    let _: fn(Scope, MessageId) -> DedupKey = DedupKey::new;
    let _: fn(&DedupKey) -> &Scope = DedupKey::scope;
    let _: fn(&DedupKey) -> &MessageId = DedupKey::id;
    let _: fn(&DedupKey) -> Vec<u8> = DedupKey::encode;
    let _: fn(&DedupKey, &str, usize) -> Result<String, InvalidSetting> = DedupKey::downstream_key;
    let _: fn(&[u8]) -> Option<DedupKey> = DedupKey::decode;
    has!(DedupKey: Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Display, Send, Sync, Unpin);

    let _: [Durability; 2] = [Durability::Fsync, Durability::Flush];
    has!(Durability: Copy, Clone, Debug, Default, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(&Exported) -> &u64 = |it| &it.records;
    let _: fn(&Exported) -> &u64 = |it| &it.user_entries;
    let _: fn(&Exported) -> &Vec<String> = |it| &it.missing;
    has!(Exported: Clone, Debug, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(&Imported) -> &u64 = |it| &it.records;
    let _: fn(&Imported) -> &u64 = |it| &it.user_entries;
    let _: fn(&Imported) -> &Vec<String> = |it| &it.missing;
    has!(Imported: Clone, Debug, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(&Incomplete) = |it| match it {
        Incomplete::Refuse | Incomplete::Accept => (),
    };
    has!(Incomplete: Copy, Clone, Debug, Default, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(&Reset) -> &PathBuf = |it| &it.old;
    has!(Reset: Clone, Debug, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(&Verified) -> [u64; 5] = |it| [it.records, it.scopes, it.user_entries, it.notes, it.found];
    let _: fn(&Verified) -> &Option<u64> = |it| &it.bytes_on_disk;
    let _: fn(&Verified) -> &Vec<String> = |it| &it.findings;
    has!(Verified: Clone, Debug, Default, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(usize, usize, usize) -> MemoryConfig =
        |max_keys, max_keys_per_scope, max_value| MemoryConfig { max_keys, max_keys_per_scope, max_value };
    has!(MemoryConfig: Copy, Clone, Debug, Default, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(MemoryConfig, Arc<dyn Clock>) -> MemoryStore = MemoryStore::new;
    has!(MemoryStore: Clone, Debug, Default, Send, Sync, Unpin, DedupStore);

    let _: fn(SettleAnswer) -> TxAnswer = TxAnswer::Settled;
    let _: fn(&TxAnswer) = |it| match it {
        TxAnswer::Settled(_) | TxAnswer::Conflict => (),
    };
    has!(TxAnswer: Clone, Debug, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(&Capabilities) -> &&'static str = |it| &it.name;
    let _: fn(&Capabilities) -> &bool = |it| &it.durable;
    let _: fn(&Capabilities) -> &bool = |it| &it.shared;
    let _: fn(&Capabilities) -> &bool = |it| &it.transactional;
    let _: fn(&Capabilities) -> &usize = |it| &it.max_value;
    let _: fn(&'static str, usize) -> Capabilities = Capabilities::new;
    let _: With<Capabilities, bool> = Capabilities::durable;
    let _: With<Capabilities, bool> = Capabilities::shared;
    let _: With<Capabilities, bool> = Capabilities::transactional;
    has!(Capabilities: Clone, Debug, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(u64, bool) -> Purged = |removed, more| Purged { removed, more };
    has!(Purged: Copy, Clone, Debug, Default, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(&Stats) -> &u64 = |it| &it.keys;
    let _: fn(&Stats) -> &Option<u64> = |it| &it.claims;
    let _: fn(&Stats) -> &Option<u64> = |it| &it.bytes_on_disk;
    has!(Stats: Clone, Debug, Default, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(&Groups, Option<u32>) -> bool = Groups::is_behind;
    let _: fn(&mut Groups, Option<u32>, &Result<ClaimAnswer, StoreError>) = Groups::saw_claim;
    let _: fn(&mut Groups, Option<u32>, &Result<SettleAnswer, StoreError>) = Groups::saw_settle;
    has!(Groups: Debug, Default, Send, Sync, Unpin);

    let _: fn(Arc<dyn Clock>) -> StoreTime = StoreTime::begin;
    let _: fn(Arc<dyn Clock>, TimeMark) -> StoreTime = StoreTime::resume;
    let _: fn(&StoreTime) -> Timestamp = StoreTime::now;
    let _: fn(&StoreTime) -> TimeMark = StoreTime::mark;
    let _: fn(&StoreTime) -> &Arc<dyn Clock> = StoreTime::clock;
    has!(StoreTime: Clone, Debug, Send, Sync, Unpin);

    let _: fn(Timestamp, Timestamp) -> TimeMark =
        |store_time, highest_wall| TimeMark { store_time, highest_wall };
    has!(TimeMark: Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, DeserializeOwned, Send, Sync, Unpin);

    let _: fn(&'static str) -> EmbeddedConfigBuilder<Sled> = EmbeddedConfig::<Sled>::builder;
    let _: fn(&'static str) -> Result<EmbeddedConfig<Sled>, InvalidSetting> = EmbeddedConfig::<Sled>::new;
    let _: fn(&EmbeddedConfig<Sled>) -> &Path = EmbeddedConfig::<Sled>::path;
    has!(EmbeddedConfig<Sled>: Clone, Debug, Send, Sync, Unpin);

    let _: With<EmbeddedConfigBuilder<Sled>, Durability> = EmbeddedConfigBuilder::<Sled>::durability;
    let _: With<EmbeddedConfigBuilder<Sled>, u64> = EmbeddedConfigBuilder::<Sled>::cache_bytes;
    let _: With<EmbeddedConfigBuilder<Sled>, u64> = EmbeddedConfigBuilder::<Sled>::log_bytes;
    let _: With<EmbeddedConfigBuilder<Sled>, usize> = EmbeddedConfigBuilder::<Sled>::max_keys;
    let _: With<EmbeddedConfigBuilder<Sled>, usize> = EmbeddedConfigBuilder::<Sled>::max_keys_per_scope;
    let _: With<EmbeddedConfigBuilder<Sled>, u64> = EmbeddedConfigBuilder::<Sled>::max_bytes;
    let _: With<EmbeddedConfigBuilder<Sled>, usize> = EmbeddedConfigBuilder::<Sled>::max_value;
    let _: With<EmbeddedConfigBuilder<Sled>, Arc<dyn Clock>> = EmbeddedConfigBuilder::<Sled>::clock;
    let _: With<EmbeddedConfigBuilder<Sled>, fn(WritePoint)> = EmbeddedConfigBuilder::<Sled>::probe;
    let _: fn(EmbeddedConfigBuilder<Sled>) -> Result<EmbeddedConfig<Sled>, InvalidSetting> =
        EmbeddedConfigBuilder::<Sled>::build;
    has!(EmbeddedConfigBuilder<Sled>: Clone, Debug, Send, Sync, Unpin);

    let _: fn(&WritePoint) = |it| match it {
        WritePoint::BeforeFlush
        | WritePoint::AfterFlush
        | WritePoint::AfterSync
        | WritePoint::Moving
        | WritePoint::Moved => (),
    };
    has!(WritePoint: Copy, Clone, Debug, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(&mut EmbeddedTx, &str, &[u8]) -> Result<Option<Bytes>, StoreError> = EmbeddedTx::get;
    let _: fn(&mut EmbeddedTx, &str, &[u8], &'static str) -> Result<(), StoreError> = EmbeddedTx::put;
    let _: fn(&mut EmbeddedTx, &str, &[u8]) -> Result<(), StoreError> = EmbeddedTx::remove;
    let _: fn(&mut EmbeddedTx, &str, &'static str) -> Result<(), StoreError> = EmbeddedTx::append;
    has!(EmbeddedTx: Debug, Send, Sync, Unpin);

    let _: fn(&EmbeddedView, &[u8]) -> Result<Option<Bytes>, StoreError> = EmbeddedView::get;
    let _: fn(&EmbeddedView, Option<&[u8]>, usize) -> Result<Vec<(Bytes, Bytes)>, StoreError> =
        EmbeddedView::scan;
    let _: fn(&EmbeddedView) -> Result<usize, StoreError> = EmbeddedView::len;
    let _: fn(&EmbeddedView) -> Result<bool, StoreError> = EmbeddedView::is_empty;
    has!(EmbeddedView: Clone, Debug, Send, Sync, Unpin);

    let _: fn(&EmbeddedConfig<Sled>, Vec<u8>) -> Result<Exported, StoreError> = EmbeddedStore::<Sled>::export;
    let _: fn(&EmbeddedConfig<Sled>, &'static [u8], Incomplete) -> Result<Imported, StoreError> =
        EmbeddedStore::<Sled>::import;
    let _: fn(&EmbeddedConfig<Sled>) -> Result<Reset, StoreError> = EmbeddedStore::<Sled>::reset;
    let _: fn(&EmbeddedConfig<Sled>) -> Result<Verified, StoreError> = EmbeddedStore::<Sled>::verify;
    let _: fn(EmbeddedConfig<Sled>) -> Result<EmbeddedStore<Sled>, StoreError> =
        EmbeddedStore::<Sled>::open_blocking;
    let _: fn(&EmbeddedStore<Sled>, &str) -> Result<EmbeddedView, StoreError> = EmbeddedStore::<Sled>::view;
    has!(EmbeddedStore<Sled>: Clone, Debug, Send, Sync, Unpin, DedupStore, TransactionalStore);

    has!(Fjall: Copy, Clone, Debug, Send, Sync, Unpin);

    has!(Sled: Copy, Clone, Debug, Send, Sync, Unpin);
}
