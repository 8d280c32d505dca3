//! Converts Kafka Connect's decimals, which are unscaled integers in base64, to text. Other values are copied without
//! being parsed, so that no number is rounded.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;

use crate::message::cloud_event::decode_base64;
use crate::message::format::{MAX_DECODED_SIZE, too_large};

/// The conversion takes quadratic time. This is enough for 2,400 digits.
const MAX_DECIMAL_BYTES: usize = 1024;

const MISMATCH: &str = "it does not match its Kafka Connect schema, which declares a decimal with a scale";

/// The JSON parser limits the depth of a schema, and with it the recursion in this module.
#[derive(Deserialize)]
pub(super) struct Schema {
    #[serde(rename = "type")]
    kind: String,
    name: Option<String>,
    field: Option<String>,
    parameters: Option<Parameters>,
    fields: Option<Vec<Self>>,
    items: Option<Box<Self>>,
    keys: Option<Box<Self>>,
    values: Option<Box<Self>>,
}

#[derive(Deserialize)]
struct Parameters {
    scale: Option<String>,
}

/// Where a value has decimals.
pub(super) enum Decimals {
    Fixed {
        scale: Option<i16>,
    },
    /// Debezium's type for a `numeric` column without a scale.
    Variable,
    Struct(BTreeMap<String, Self>),
    /// The elements of an array, or the values of a map whose keys are strings.
    Each(Box<Self>),
    /// An entry of any other map.
    Pair(Box<[Option<Self>; 2]>),
}

impl Decimals {
    /// Returns `None` if `schema` has no decimals.
    pub(super) fn find(schema: Schema) -> Option<Self> {
        let inside = |schema: Option<Box<Schema>>| Self::find(*schema?);
        let element = match (schema.kind.as_str(), schema.name.as_deref()) {
            (_, Some("org.apache.kafka.connect.data.Decimal")) => {
                return Some(Self::Fixed {
                    scale: schema.parameters.and_then(|all| all.scale?.parse().ok()),
                });
            }
            (_, Some("io.debezium.data.VariableScaleDecimal")) => return Some(Self::Variable),
            ("struct", _) => {
                let named = |mut field: Schema| field.field.take().zip(Self::find(field));
                let fields: BTreeMap<_, _> = schema.fields?.into_iter().filter_map(named).collect();
                return (!fields.is_empty()).then_some(Self::Struct(fields));
            }
            ("array", _) => inside(schema.items)?,
            ("map", _) if schema.keys.as_ref()?.kind == "string" => inside(schema.values)?,
            ("map", _) => match [inside(schema.keys), inside(schema.values)] {
                [None, None] => return None,
                pair => Self::Pair(Box::new(pair)),
            },
            _ => return None,
        };
        Some(Self::Each(Box::new(element)))
    }

    /// Appends `json` to `out`, with its decimals as strings.
    pub(super) fn convert(&self, json: &[u8], out: &mut Vec<u8>) -> Result<(), String> {
        #[derive(Deserialize)]
        struct Scaled {
            scale: i16,
            value: String,
        }
        match (self, json) {
            (_, b"null") => out.extend(json),
            // The converter writes numbers with `decimal.format=NUMERIC`.
            (Self::Fixed { .. }, [b'-' | b'0'..=b'9', ..]) => {
                out.extend([b"\"".as_slice(), json, b"\""].concat())
            }
            (Self::Fixed { scale }, _) => {
                out.extend(quoted(&parse::<String>(json)?, scale.ok_or(MISMATCH)?)?.as_bytes())
            }
            (Self::Variable, _) => {
                let Scaled { scale, value } = parse(json)?;
                out.extend(quoted(&value, scale)?.as_bytes());
            }
            (_, [b'{', ..]) => {
                out.push(b'{');
                for (index, (name, value)) in
                    parse::<BTreeMap<String, &RawValue>>(json)?.into_iter().enumerate()
                {
                    out.extend((index > 0).then_some(b','));
                    out.extend(format!("{}:", Value::from(name.as_str())).as_bytes());
                    self.convert_child(index, &name, value, out)?;
                }
                out.push(b'}');
            }
            _ => {
                out.push(b'[');
                for (index, value) in parse::<Vec<&RawValue>>(json)?.into_iter().enumerate() {
                    out.extend((index > 0).then_some(b','));
                    self.convert_child(index, "", value, out)?;
                }
                out.push(b']');
            }
        }
        if out.len() > MAX_DECODED_SIZE { Err(too_large()) } else { Ok(()) }
    }

    fn convert_child(
        &self,
        index: usize,
        name: &str,
        value: &RawValue,
        out: &mut Vec<u8>,
    ) -> Result<(), String> {
        let child = match self {
            Self::Struct(fields) => fields.get(name),
            Self::Each(element) => Some(&**element),
            Self::Pair(pair) => pair.get(index).and_then(Option::as_ref),
            Self::Fixed { .. } | Self::Variable => None,
        };
        match child {
            Some(decimals) => decimals.convert(value.get().as_bytes(), out)?,
            None => out.extend(value.get().as_bytes()),
        }
        Ok(())
    }
}

fn parse<'a, T: Deserialize<'a>>(json: &'a [u8]) -> Result<T, &'static str> {
    serde_json::from_slice(json).map_err(|_| MISMATCH)
}

/// Returns a decimal as a JSON string. `base64` is its unscaled value in big-endian two's complement.
fn quoted(base64: &str, scale: i16) -> Result<String, String> {
    let bytes = decode_base64(base64).ok_or(MISMATCH)?;
    if bytes.len() > MAX_DECIMAL_BYTES {
        return Err(format!("a decimal exceeds the limit of {MAX_DECIMAL_BYTES} bytes: send it as a string"));
    }
    let is_negative = *bytes.first().ok_or(MISMATCH)? >= 0x80;
    let sign = if is_negative { "-" } else { "" };
    let digits = magnitude(&bytes, is_negative);
    let places = usize::from(scale.unsigned_abs());
    if scale > 0 {
        let padded = "0".repeat((places + 1).saturating_sub(digits.len())) + &digits;
        let (whole, fraction) = padded.split_at(padded.len() - places);
        Ok(format!("\"{sign}{whole}.{fraction}\""))
    } else {
        Ok(format!("\"{sign}{digits}{}\"", "0".repeat(if digits.is_empty() { 1 } else { places })))
    }
}

/// Returns the digits of the absolute value without leading zeros, so zero has none.
fn magnitude(bytes: &[u8], is_negative: bool) -> String {
    const BASE: u64 = 10_u64.pow(16);
    let mut limbs: Vec<u64> = Vec::new();
    let mut multiply_add = |factor: u64, mut carry: u64| {
        for limb in &mut limbs {
            let sum = *limb * factor + carry;
            (*limb, carry) = (sum % BASE, sum / BASE);
        }
        limbs.extend((carry > 0).then_some(carry));
    };
    for &byte in bytes {
        multiply_add(256, u64::from(if is_negative { !byte } else { byte }));
    }
    multiply_add(1, u64::from(is_negative));
    let digits: String = limbs.iter().rev().map(|limb| format!("{limb:016}")).collect();
    digits.trim_start_matches('0').to_owned()
}
