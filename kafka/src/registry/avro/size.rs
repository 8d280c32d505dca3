//! Refuses an oversized Avro record before it is read into memory. A few bytes can stand for a long field name, or
//! for millions of nulls, and `apache_avro` limits only single allocations.

use apache_avro::Schema;
use apache_avro::schema::{InnerDecimalSchema, ResolvedSchema, UuidSchema};
use einmal::format::MAX_DECODED_SIZE;

use super::{Invalid, MAX_DEPTH};

pub(super) fn check_size(schema: &Schema, bytes: &[u8]) -> Result<(), Invalid> {
    let resolved = ResolvedSchema::new(schema).map_err(|_| Invalid::Malformed)?;
    Scanner { resolved, bytes, size: 0 }.skip_value(schema, 0)
}

struct Scanner<'a> {
    resolved: ResolvedSchema<'a>,
    bytes: &'a [u8],
    /// A low estimate of the JSON's size so far.
    size: usize,
}

impl Scanner<'_> {
    fn skip_value(&mut self, schema: &Schema, depth: usize) -> Result<(), Invalid> {
        if depth > MAX_DEPTH {
            return Err(Invalid::TooDeep);
        }
        let size = match schema {
            Schema::Ref { name } => {
                let schema = *self.resolved.get_names().get(name).ok_or(Invalid::Malformed)?;
                return self.skip_value(schema, depth);
            }
            Schema::Union(union) => {
                let schema = union.variants().get(self.length()?).ok_or(Invalid::Malformed)?;
                return self.skip_value(schema, depth);
            }
            Schema::Record(record) => {
                for field in &record.fields {
                    self.size += field.name.len() + r#""":"#.len();
                    self.skip_value(&field.schema, depth + 1)?;
                }
                2
            }
            Schema::Array(array) => self.skip_blocks(&[&array.items], depth).map(|()| 2)?,
            Schema::Map(map) => self.skip_blocks(&[&Schema::String, &map.types], depth).map(|()| 2)?,
            Schema::Enum(schema) => schema.symbols.get(self.length()?).ok_or(Invalid::Malformed)?.len(),
            Schema::Null => "null".len(),
            Schema::Float => self.skip(4).map(|_| 3)?,
            Schema::Double => self.skip(8).map(|_| 3)?,
            Schema::String
            | Schema::Bytes
            | Schema::BigDecimal
            | Schema::Uuid(UuidSchema::String | UuidSchema::Bytes) => self.skip_bytes()?,
            Schema::Fixed(fixed) | Schema::Duration(fixed) | Schema::Uuid(UuidSchema::Fixed(fixed)) => {
                self.skip(fixed.size)?
            }
            Schema::Decimal(decimal) => match &decimal.inner {
                InnerDecimalSchema::Bytes => self.skip_bytes()?,
                InnerDecimalSchema::Fixed(fixed) => self.skip(fixed.size).map(|_| 1)?,
            },
            // Booleans, integers, dates and times.
            _ => self.long().map(|_| 1)?,
        };
        self.size += size + ",".len();
        if self.size > MAX_DECODED_SIZE { Err(Invalid::TooLarge) } else { Ok(()) }
    }

    /// Skips an array or a map, whose items each consist of `parts`.
    fn skip_blocks(&mut self, parts: &[&Schema], depth: usize) -> Result<(), Invalid> {
        loop {
            let count = self.long()?;
            if count == 0 {
                return Ok(());
            }
            // A negative count is followed by the block's size.
            if count < 0 {
                self.long()?;
            }
            if count.unsigned_abs() > MAX_DECODED_SIZE as u64 / 2 {
                return Err(Invalid::TooLarge);
            }
            for _ in 0..count.unsigned_abs() {
                parts.iter().try_for_each(|part| self.skip_value(part, depth + 1))?;
            }
        }
    }

    fn skip_bytes(&mut self) -> Result<usize, Invalid> {
        self.length().and_then(|length| self.skip(length))
    }

    fn skip(&mut self, length: usize) -> Result<usize, Invalid> {
        self.bytes.split_off(..length).map(<[u8]>::len).ok_or(Invalid::Truncated)
    }

    fn length(&mut self) -> Result<usize, Invalid> {
        self.long()?.try_into().map_err(|_| Invalid::Malformed)
    }

    /// Reads a variable-length zigzag integer.
    fn long(&mut self) -> Result<i64, Invalid> {
        let mut zigzag = 0_u64;
        for shift in (0..64).step_by(7) {
            let byte = self.bytes.split_off_first().ok_or(Invalid::Truncated)?;
            zigzag |= u64::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Ok((zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed());
            }
        }
        Err(Invalid::Malformed)
    }
}
