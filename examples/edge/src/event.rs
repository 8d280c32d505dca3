//! Parses and validates a sensor event, which is one JSON line from the device.

use einmal::{Context, Failure};
use serde::Deserialize;
use serde_json::Value;

/// The maximum length of a sensor's name in bytes. The name is a key in the totals.
const MAX_SENSOR_NAME_BYTES: usize = 64;

/// A measurement. The event's `id` is not a field here, because only Einmal reads it.
#[derive(Debug, Deserialize)]
pub(crate) struct Event {
    /// The name of the sensor.
    pub(crate) sensor: String,
    /// The time of the measurement, in any format that the device uses.
    pub(crate) at: Value,
    /// The measured value.
    pub(crate) value: f64,
}

impl Event {
    /// Parses the event in a message's payload.
    ///
    /// # Errors
    /// Rejects an invalid line, because a retry would not help. The reason does not include the line's content.
    pub(crate) fn read(context: &Context) -> Result<Self, Failure> {
        let event: Self = context.json()?;
        if !is_valid_sensor_name(&event.sensor) {
            return Err(Failure::reject(format!(
                "a sensor's name must have 1 to {MAX_SENSOR_NAME_BYTES} bytes"
            )));
        }
        Ok(event)
    }
}

/// Returns the sensor that a line names, if any. It is the key by which events are ordered.
pub(crate) fn sensor_of(line: &[u8]) -> Option<String> {
    #[derive(Deserialize)]
    struct SensorField {
        sensor: String,
    }
    let SensorField { sensor } = serde_json::from_slice(line).ok()?;
    is_valid_sensor_name(&sensor).then_some(sensor)
}

const fn is_valid_sensor_name(sensor: &str) -> bool {
    !sensor.is_empty() && sensor.len() <= MAX_SENSOR_NAME_BYTES
}
