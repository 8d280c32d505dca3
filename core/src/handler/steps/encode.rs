//! Encodes a step's result, and refuses one in which JSON would turn a `Some` into `None`.

use serde::de::DeserializeOwned;
use serde::ser::{self, Serialize, Serializer};
use serde_json::{Error, Result};

/// The JSON, or the end of a sentence that starts with "its result".
pub(super) type Encoded = std::result::Result<Vec<u8>, &'static str>;

pub(super) fn encode<T: Serialize + DeserializeOwned>(value: &T) -> Encoded {
    let json = serde_json::to_vec(value).map_err(|_| "can't be serialized as JSON")?;
    let count = |value: &T| {
        let mut counter = NullInSome(0);
        value.serialize(&mut counter).map_or(0, |()| counter.0)
    };
    // A type's own `Deserialize` may restore them.
    let before = count(value);
    if before > 0 && serde_json::from_slice(&json).is_ok_and(|decoded| count(&decoded) < before) {
        return Err("has a value like `Some(())` or `Some(None)`, which JSON turns into `None`");
    }
    Ok(json)
}

/// Counts each `Some` whose JSON is `null`.
struct NullInSome(usize);

macro_rules! ignore {
    ($($method:ident($($argument:ty),*))*) => {
        $(fn $method(self, $(_: $argument),*) -> Result<()> { Ok(()) })*
    };
}

macro_rules! descend {
    ($($name:ident $method:ident($($argument:ty),*))*) => {$(
        type $name = Self;
        fn $method(self, $(_: $argument),*) -> Result<Self> { Ok(self) }
    )*};
}

macro_rules! visit {
    ($($name:ident { $($method:ident($($key:ty)?))* })*) => {$(
        impl ser::$name for &mut NullInSome {
            type Ok = ();
            type Error = Error;
            $(fn $method<T: Serialize + ?Sized>(&mut self, $(_: $key,)? value: &T) -> Result<()> {
                value.serialize(&mut **self)
            })*
            fn end(self) -> Result<()> { Ok(()) }
        }
    )*};
}

impl Serializer for &mut NullInSome {
    type Ok = ();
    type Error = Error;

    ignore! {
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64) serialize_i128(i128)
        serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64) serialize_u128(u128)
        serialize_f32(f32) serialize_f64(f64) serialize_bool(bool) serialize_char(char) serialize_str(&str)
        serialize_bytes(&[u8]) serialize_none() serialize_unit() serialize_unit_struct(&str)
        serialize_unit_variant(&str, u32, &str)
    }

    descend! {
        SerializeSeq serialize_seq(Option<usize>)
        SerializeTuple serialize_tuple(usize)
        SerializeTupleStruct serialize_tuple_struct(&str, usize)
        SerializeTupleVariant serialize_tuple_variant(&str, u32, &str, usize)
        SerializeMap serialize_map(Option<usize>)
        SerializeStruct serialize_struct(&str, usize)
        SerializeStructVariant serialize_struct_variant(&str, u32, &str, usize)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<()> {
        let mut json = [0_u8; 4];
        self.0 += usize::from(serde_json::to_writer(json.as_mut_slice(), value).is_ok() && &json == b"null");
        value.serialize(self)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &str, value: &T) -> Result<()> {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &str,
        _: u32,
        _: &str,
        value: &T,
    ) -> Result<()> {
        value.serialize(self)
    }
}

visit! {
    SerializeSeq { serialize_element() }
    SerializeTuple { serialize_element() }
    SerializeTupleStruct { serialize_field() }
    SerializeTupleVariant { serialize_field() }
    SerializeMap { serialize_key() serialize_value() }
    SerializeStruct { serialize_field(&str) }
    SerializeStructVariant { serialize_field(&str) }
}
