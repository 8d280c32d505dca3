//! Reads an Avro record and converts it to JSON. The conversion in `apache_avro` does not know the schema, so it can't
//! scale a decimal or recognize a default, and it fails on NaN.

mod size;

use std::io::{self, Read};

use apache_avro::reader::datum::GenericDatumReader;
use apache_avro::schema::{NamespaceRef, ResolvedSchema};
use apache_avro::types::Value as Avro;
use apache_avro::{BigDecimal, Decimal, Schema};
use einmal::format::MAX_DECODED_SIZE;
use serde_json::{Map, Value};

pub(super) use self::size::check_size;

/// The deepest nesting that `serde_json` parses.
const MAX_DEPTH: usize = 127;

/// Half of a Tokio thread's stack.
const MAX_STACK_SIZE: usize = 1 << 20;

/// The limit of a decimal's precision and scale, which is also that of a PostgreSQL column.
const MAX_DIGITS: u64 = 1_000;

/// Why a record can't be read. The message completes a sentence that starts with "it".
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(crate) enum Invalid {
    #[error("is malformed")]
    Malformed,
    #[error("is truncated")]
    Truncated,
    #[error("is nested too deeply")]
    TooDeep,
    #[error("exceeds the limit of {} MiB when decoded", MAX_DECODED_SIZE >> 20)]
    TooLarge,
    #[error("has a decimal of more than {MAX_DIGITS} digits")]
    LongDecimal,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Style {
    /// Decimals are strings, and a `float` has the digits that its producer wrote.
    Exact,
    /// Like `Exact`, without the fields that have their default value. Adding a field to the schema doesn't change it.
    WithoutDefaults,
    /// Decimals are arrays of bytes, and the size is not limited. Callers of `SchemaRegistry::read` rely on both.
    Raw,
}

pub(super) fn read(schema: &Schema, bytes: &[u8]) -> Result<Avro, Invalid> {
    let mut input = Input { bytes, stack_start: stack_position(), error: None };
    let value = GenericDatumReader::builder(schema).build().and_then(|reader| reader.read_value(&mut input));
    value.map_err(|_| input.error.unwrap_or(Invalid::Malformed))
}

/// Guards against two behaviours of `apache_avro`. It fills the rest of a truncated record with nulls, and it follows
/// a recursive schema until the stack overflows, which would abort the process on every redelivery.
struct Input<'a> {
    bytes: &'a [u8],
    stack_start: usize,
    error: Option<Invalid>,
}

impl Read for Input<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let error = if buffer.len() > self.bytes.len() {
            Invalid::Truncated
        } else if stack_position().abs_diff(self.stack_start) > MAX_STACK_SIZE {
            Invalid::TooDeep
        } else {
            return self.bytes.read(buffer);
        };
        self.error = Some(error);
        Err(io::ErrorKind::InvalidData.into())
    }
}

fn stack_position() -> usize {
    let local = 0_u8;
    std::ptr::from_ref(std::hint::black_box(&local)).addr()
}

pub(super) fn to_json(value: &Avro, schema: &Schema, style: Style) -> Result<Value, Invalid> {
    let resolved = ResolvedSchema::new(schema).map_err(|_| Invalid::Malformed)?;
    Converter { resolved, style, size: 0 }.convert(value, schema, None, 0)
}

struct Converter<'a> {
    resolved: ResolvedSchema<'a>,
    style: Style,
    /// The size of the strings so far. `check_size` doesn't count the zeros that a decimal's scale adds.
    size: usize,
}

impl Converter<'_> {
    fn convert(
        &mut self,
        value: &Avro,
        schema: &Schema,
        namespace: NamespaceRef<'_>,
        depth: usize,
    ) -> Result<Value, Invalid> {
        if depth > MAX_DEPTH {
            return Err(Invalid::TooDeep);
        }
        let is_exact = self.style != Style::Raw;
        let json = match (value, schema) {
            (_, Schema::Ref { name }) => {
                let name = name.fully_qualified_name(namespace);
                let schema = *self.resolved.get_names().get(&*name).ok_or(Invalid::Malformed)?;
                return self.convert(value, schema, name.namespace(), depth);
            }
            (Avro::Union(index, value), Schema::Union(union)) => {
                let schema = union.variants().get(*index as usize).ok_or(Invalid::Malformed)?;
                return self.convert(value, schema, namespace, depth);
            }
            (Avro::Record(values), Schema::Record(record)) => {
                let (namespace, mut members) = (record.name.namespace().or(namespace), Map::new());
                for ((name, value), field) in values.iter().zip(&record.fields) {
                    let default = field.default.as_ref().filter(|_| self.style == Style::WithoutDefaults);
                    if !default.is_some_and(|default| is_default(value, default)) {
                        members
                            .insert(name.clone(), self.convert(value, &field.schema, namespace, depth + 1)?);
                    }
                }
                Value::Object(members)
            }
            (Avro::Array(items), Schema::Array(array)) => items
                .iter()
                .map(|item| self.convert(item, &array.items, namespace, depth + 1))
                .collect::<Result<_, _>>()?,
            (Avro::Map(entries), Schema::Map(map)) => entries
                .iter()
                .map(|(key, value)| {
                    self.convert(value, &map.types, namespace, depth + 1).map(|json| (key, json))
                })
                .collect::<Result<_, _>>()?,
            (Avro::Decimal(digits), Schema::Decimal(schema)) if is_exact => {
                decimal(&BigDecimal::new(digits.clone().into(), schema.scale.try_into().unwrap_or(i64::MAX)))?
            }
            (Avro::BigDecimal(value), _) if is_exact => decimal(value)?,
            (Avro::Float(value), _) => float(if is_exact { widen(*value) } else { f64::from(*value) }),
            (Avro::Double(value), _) => float(*value),
            _ => Value::try_from(value.clone()).map_err(|_| Invalid::Malformed)?,
        };
        self.size += json.as_str().map_or(0, str::len);
        if is_exact && self.size > MAX_DECODED_SIZE { Err(Invalid::TooLarge) } else { Ok(json) }
    }
}

fn decimal(value: &BigDecimal) -> Result<Value, Invalid> {
    let (digits, scale) = value.as_bigint_and_scale();
    // Counting the digits of a huge number is slow, so its bits are checked first.
    if digits.bits() > 4 * MAX_DIGITS || value.digits().max(scale.unsigned_abs()) > MAX_DIGITS {
        return Err(Invalid::LongDecimal);
    }
    Ok(value.to_plain_string().into())
}

/// Spells the values that JSON lacks as Protobuf's JSON mapping does.
fn float(value: f64) -> Value {
    match value {
        f64::INFINITY => "Infinity".into(),
        f64::NEG_INFINITY => "-Infinity".into(),
        _ if value.is_nan() => "NaN".into(),
        _ => value.into(),
    }
}

/// Converts 0.1 to 0.1, whereas `f64::from` returns 0.10000000149011612.
fn widen(value: f32) -> f64 {
    value.to_string().parse().unwrap_or(f64::from(value))
}

/// Compares a value with a default in a schema's notation, which has one character for each byte.
fn is_default(value: &Avro, default: &Value) -> bool {
    let bytes = |text: &str| text.chars().filter_map(|char| u8::try_from(char).ok()).collect::<Vec<_>>();
    let has = |name: &str, value: &Avro| default.get(name).is_some_and(|default| is_default(value, default));
    match (value, default) {
        (Avro::Union(_, value), _) => is_default(value, default),
        (Avro::Record(fields), _) => {
            default.is_object() && fields.iter().all(|(name, value)| has(name, value))
        }
        (Avro::Map(entries), Value::Object(defaults)) => {
            entries.len() == defaults.len() && entries.iter().all(|(key, value)| has(key, value))
        }
        (Avro::Array(items), Value::Array(defaults)) => {
            items.len() == defaults.len()
                && items.iter().zip(defaults).all(|(item, default)| is_default(item, default))
        }
        (Avro::Map(_) | Avro::Array(_), _) => false,
        (Avro::Bytes(value) | Avro::Fixed(_, value), Value::String(text)) => *value == bytes(text),
        (Avro::Decimal(value), Value::String(text)) => *value == Decimal::from(bytes(text)),
        (Avro::Float(value), _) => is_default(&Avro::Double(widen(*value)), default),
        (Avro::Double(value), _) => default.as_f64() == Some(*value) || float(*value) == *default,
        _ => Value::try_from(value.clone()).is_ok_and(|json| json == *default),
    }
}
