//! A line of the device.

use einmal::{Context, Failure};
use serde::Deserialize;
use serde_json::Value;

/// The longest name of a sensor, in bytes: it is a key of the totals.
const MAX_SENSOR: usize = 64;

/// What a sensor measured. Its id is found by Einmal, and is no concern of what follows.
#[derive(Debug, Deserialize)]
pub(crate) struct Event {
    /// Who measured.
    pub(crate) sensor: String,
    /// When, in the device's own words.
    pub(crate) at: Value,
    /// What.
    pub(crate) value: f64,
}

impl Event {
    /// # Errors
    /// A rejection: such a line will never be an event. The reason shows nothing of its content.
    pub(crate) fn read(context: &Context) -> Result<Self, Failure> {
        let event: Self = context.json()?;
        if !is_name(&event.sensor) {
            return Err(Failure::reject(format!("a sensor's name has 1 to {MAX_SENSOR} bytes")));
        }
        Ok(event)
    }
}

/// The sensor of a line, if it has one: its events are taken in their order.
pub(crate) fn sensor_of(line: &[u8]) -> Option<String> {
    #[derive(Deserialize)]
    struct SensorField {
        sensor: String,
    }
    let SensorField { sensor } = serde_json::from_slice(line).ok()?;
    is_name(&sensor).then_some(sensor)
}

const fn is_name(sensor: &str) -> bool {
    !sensor.is_empty() && sensor.len() <= MAX_SENSOR
}
