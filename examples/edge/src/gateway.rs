//! The event handler. It updates the sensor's totals in the outcome's transaction, and forwards the event.

use std::collections::HashSet;
use std::sync::{Mutex, PoisonError};

use async_trait::async_trait;
use einmal::{Context, Failure, Reply, SledStore, SledTx, StoreError, TxHandler};
use serde::{Deserialize, Serialize};

use crate::event::Event;
use crate::forward::Forward;

/// The name of the tree that stores the totals, keyed by sensor.
pub(crate) const TOTALS: &str = "totals";

/// The running totals of one sensor's events.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Totals {
    count: u64,
    sum: f64,
    min: f64,
    max: f64,
}

impl Totals {
    const NONE: Self = Self { count: 0, sum: 0.0, min: f64::INFINITY, max: f64::NEG_INFINITY };

    fn with(self, value: f64) -> Self {
        Self {
            count: self.count.saturating_add(1),
            sum: self.sum + value,
            min: self.min.min(value),
            max: self.max.max(value),
        }
    }
}

pub(crate) struct Gateway {
    forward: Forward,
    sensors: Sensors,
}

impl Gateway {
    pub(crate) fn new(store: &SledStore, forward: Forward, max_sensors: usize) -> Result<Self, StoreError> {
        Ok(Self { forward, sensors: Sensors::read(store, max_sensors)? })
    }
}

#[async_trait]
impl TxHandler<SledStore> for Gateway {
    async fn handle(&self, context: Context, tx: &mut SledTx) -> Result<Reply, Failure> {
        let event = Event::read(&context)?;
        let sensor = event.sensor.as_bytes();
        if !self.sensors.admit(&event.sensor) {
            return Err(Failure::reject("the number of sensors has reached --max-sensors"));
        }
        let stored = tx.get(TOTALS, sensor)?;
        let totals =
            stored.map_or(Ok(Totals::NONE), |stored| serde_json::from_slice(&stored))?.with(event.value);
        if !totals.sum.is_finite() {
            return Err(Failure::reject("the sum of this sensor's values would overflow"));
        }
        tx.put(TOTALS, sensor, serde_json::to_vec(&totals)?)?;
        // Forward before the outcome is stored. After a crash in between, the event is resent with the same key.
        let key = context.downstream_key("forward", 32)?;
        self.forward.send(key, &event).await;
        Ok(Reply::none())
    }
}

/// The set of known sensors. It has a limit, so that a device that invents names cannot fill the disk. The set is
/// cached in memory, because a counter in the store would make the transactions of all new sensors conflict.
struct Sensors {
    names: Mutex<HashSet<String>>,
    max_sensors: usize,
}

impl Sensors {
    fn read(store: &SledStore, max_sensors: usize) -> Result<Self, StoreError> {
        const PAGE_SIZE: usize = 1000;
        let view = store.view(TOTALS)?;
        let mut names = HashSet::new();
        let mut after = None;
        loop {
            let page = view.scan(after.as_deref(), PAGE_SIZE)?;
            let Some((last, _)) = page.last() else { break };
            after = Some(last.clone());
            names.extend(page.iter().map(|(name, _)| String::from_utf8_lossy(name).into_owned()));
        }
        Ok(Self { names: Mutex::new(names), max_sensors })
    }

    /// Returns whether the sensor is known, after adding it if the limit allows.
    fn admit(&self, sensor: &str) -> bool {
        let mut names = self.names.lock().unwrap_or_else(PoisonError::into_inner);
        names.contains(sensor) || (names.len() < self.max_sensors && names.insert(sensor.to_owned()))
    }
}
