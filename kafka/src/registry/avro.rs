//! Reads an Avro record and converts it to JSON. The conversion in `apache_avro` does not know the schema, so it can't
//! scale a decimal or recognize a default, and it fails on NaN.

mod schema;
mod size;

use std::io::{self, Read};

use apache_avro::reader::datum::GenericDatumReader;
use apache_avro::schema::{RecordField, ResolvedSchema};
use apache_avro::types::Value as Avro;
use apache_avro::{BigDecimal, Decimal, Schema};
use einmal::format::MAX_DECODED_SIZE;
use serde_json::{Map, Value, json};

pub(super) use self::schema::AvroSchema;
use self::size::check_size;

/// The deepest nesting that `serde_json` parses.
const MAX_DEPTH: usize = 127;

/// Half of a Tokio thread's stack.
const MAX_STACK_SIZE: usize = 1 << 20;

/// The limit of a decimal's precision and scale, which is also that of a PostgreSQL column.
const MAX_DIGITS: u64 = 1_000;

/// The member that holds a type's name under [`Style::WithNames`].
const TYPE_MEMBER: &str = "\0";

/// The limit for all names under [`Style::WithNames`], each of which counts as at least [`MIN_NAME_SIZE`].
const MAX_NAMES_SIZE: usize = 4 * MAX_DECODED_SIZE;
const MIN_NAME_SIZE: usize = 32;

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
    /// Like `WithoutDefaults`, with the name of each named type. That includes those outside unions, so that moving a
    /// type into a union doesn't change it.
    WithNames,
    /// Decimals are arrays of bytes, and the size is not limited. Callers of `SchemaRegistry::read` rely on both.
    Raw,
}

/// Returns the record, and the number of bytes that follow it.
pub(super) fn read(schema: &AvroSchema, bytes: &[u8], limit_size: bool) -> Result<(Avro, usize), Invalid> {
    // Confluent's serializers write these bytes without their length.
    if matches!(schema.root, Schema::Bytes) {
        let is_too_large = limit_size && bytes.len() > MAX_DECODED_SIZE;
        return if is_too_large { Err(Invalid::TooLarge) } else { Ok((Avro::Bytes(bytes.to_vec()), 0)) };
    }
    if limit_size {
        check_size(&schema.root, bytes)?;
    }
    match (read_value(&schema.root, bytes), &schema.without_uuids) {
        (Err(Invalid::Malformed), Some(lenient)) => read_value(lenient, bytes),
        (read, _) => read,
    }
}

pub(super) fn root_name(schema: &AvroSchema) -> Option<&str> {
    schema.name_of(&schema.root)
}

pub(super) fn root_branch<'a>(value: &Avro, schema: &'a AvroSchema) -> Option<&'a str> {
    let (Avro::Union(index, _), Schema::Union(union)) = (value, &schema.root) else { return None };
    schema.name_of(union.variants().get(*index as usize)?)
}

fn read_value(schema: &Schema, bytes: &[u8]) -> Result<(Avro, usize), Invalid> {
    let mut input = Input { bytes, stack_start: stack_position(), error: None };
    let value = GenericDatumReader::builder(schema).build().and_then(|reader| reader.read_value(&mut input));
    value.map(|value| (value, input.bytes.len())).map_err(|_| input.error.unwrap_or(Invalid::Malformed))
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

pub(super) fn to_json(value: &Avro, schema: &AvroSchema, style: Style) -> Result<Value, Invalid> {
    let resolved = ResolvedSchema::new(&schema.root).map_err(|_| Invalid::Malformed)?;
    Converter { writer: schema, resolved, style, size: 0, names_size: 0 }.convert(value, &schema.root, 0)
}

struct Converter<'a> {
    writer: &'a AvroSchema,
    resolved: ResolvedSchema<'a>,
    style: Style,
    /// The size of the strings so far. `check_size` doesn't count the zeros that a decimal's scale adds.
    size: usize,
    names_size: usize,
}

impl Converter<'_> {
    fn convert(&mut self, value: &Avro, schema: &Schema, depth: usize) -> Result<Value, Invalid> {
        if depth > MAX_DEPTH {
            return Err(Invalid::TooDeep);
        }
        let is_exact = self.style != Style::Raw;
        let json = match (value, schema) {
            (_, Schema::Ref { name }) => {
                let schema = *self.resolved.get_names().get(name).ok_or(Invalid::Malformed)?;
                return self.convert(value, schema, depth);
            }
            (Avro::Union(index, value), Schema::Union(union)) => {
                let schema = union.variants().get(*index as usize).ok_or(Invalid::Malformed)?;
                return self.convert(value, schema, depth);
            }
            (Avro::Record(values), Schema::Record(record)) => {
                let mut members = Map::new();
                for ((name, value), field) in values.iter().zip(&record.fields) {
                    if !self.omits(value, field) {
                        members.insert(name.clone(), self.convert(value, &field.schema, depth + 1)?);
                    }
                }
                match self.writer.name_of(schema) {
                    Some(_) => Value::Object(members),
                    // This record only wraps a branch of a union.
                    None => members.remove("").unwrap_or_default(),
                }
            }
            (Avro::Array(items), Schema::Array(array)) => items
                .iter()
                .map(|item| self.convert(item, &array.items, depth + 1))
                .collect::<Result<_, _>>()?,
            (Avro::Map(entries), Schema::Map(map)) => entries
                .iter()
                .map(|(key, value)| self.convert(value, &map.types, depth + 1).map(|json| (key, json)))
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
        if is_exact && self.size > MAX_DECODED_SIZE {
            Err(Invalid::TooLarge)
        } else {
            self.with_name(json, schema)
        }
    }

    fn omits(&self, value: &Avro, field: &RecordField) -> bool {
        let has_default = || field.default.as_ref().is_some_and(|default| is_default(value, default));
        match self.style {
            Style::Exact | Style::Raw => false,
            Style::WithoutDefaults => has_default(),
            Style::WithNames => has_default() && self.has_default_branches(value, &field.schema),
        }
    }

    /// A default names no branch. Among branches that look alike, it means the first that is not null.
    fn has_default_branches(&self, value: &Avro, schema: &Schema) -> bool {
        let check = |value: &Avro, schema: &Schema| self.has_default_branches(value, schema);
        match (value, schema) {
            (_, Schema::Ref { name }) => {
                self.resolved.get_names().get(name).is_some_and(|schema| check(value, schema))
            }
            (Avro::Union(index, value), Schema::Union(union)) => {
                let first = union.variants().iter().position(|branch| !matches!(branch, Schema::Null));
                union.variants().get(*index as usize).is_some_and(|branch| {
                    (branch.name().is_none() || first == Some(*index as usize)) && check(value, branch)
                })
            }
            (Avro::Record(values), Schema::Record(record)) => {
                values.iter().zip(&record.fields).all(|((_, value), field)| check(value, &field.schema))
            }
            (Avro::Array(items), Schema::Array(array)) => items.iter().all(|item| check(item, &array.items)),
            (Avro::Map(entries), Schema::Map(map)) => entries.values().all(|value| check(value, &map.types)),
            _ => true,
        }
    }

    /// A record keeps its shape, so that the pointers of a fingerprint policy still apply.
    fn with_name(&mut self, json: Value, schema: &Schema) -> Result<Value, Invalid> {
        let writer = (self.style == Style::WithNames).then_some(self.writer);
        let Some(name) = writer.and_then(|writer| writer.name_of(schema)) else { return Ok(json) };
        self.names_size += name.len().max(MIN_NAME_SIZE);
        match json {
            _ if self.names_size > MAX_NAMES_SIZE => Err(Invalid::TooLarge),
            Value::Object(mut members) => {
                members.insert(TYPE_MEMBER.to_owned(), name.into());
                Ok(Value::Object(members))
            }
            other => Ok(json!([name, other])),
        }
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
