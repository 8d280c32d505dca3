use std::fmt::Debug;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use einmal::{Backoff, Clock, InvalidSetting, Scope, Settings, SledStore};
use einmal_http::client::{KeptKeys, OperationKey, SameKey};
use http::HeaderName;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{With, has};

pub fn client() {
    let _: fn(SledStore, Scope, Settings) -> Result<KeptKeys<SledStore>, InvalidSetting> =
        KeptKeys::<SledStore>::new;
    has!(KeptKeys<SledStore>: Debug, Send, Sync, Unpin);

    let _: fn(&'static str) -> Result<OperationKey, InvalidSetting> = OperationKey::new;
    let _: fn() -> OperationKey = OperationKey::random;
    let _: fn(&OperationKey) -> &str = OperationKey::as_str;
    has!(OperationKey: Clone, Debug, PartialEq, Eq, Hash, Serialize, DeserializeOwned, Send, Sync, Unpin);

    let _: With<SameKey, HeaderName> = SameKey::header_name;
    let _: fn(SameKey, u32) -> Result<SameKey, InvalidSetting> = SameKey::attempts;
    let _: With<SameKey, Backoff> = SameKey::backoff;
    let _: With<SameKey, Duration> = SameKey::max_wait;
    let _: With<SameKey, Arc<dyn Clock>> = SameKey::clock;
    has!(SameKey: Clone, Debug, Default, Send, Sync, Unpin);
}
