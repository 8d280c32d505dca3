//! Reads one member of a JSON payload without building the others, which is most of the cost of finding an ID.
//!
//! It must accept only what parsing a [`Value`] accepts, because a message whose ID changed would run again. So it
//! does not use `IgnoredAny`, which checks neither strings, numbers nor depth.

use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::Value;

/// Returns the value at `pointer`. With `None`, the caller must parse the whole payload: the value may be missing, the
/// payload may be invalid, or the pointer may have an escape or lead through an array.
pub(super) fn find(json: &[u8], pointer: &str) -> Option<Value> {
    let path = pointer.strip_prefix('/').filter(|path| !path.contains('~'))?;
    let mut deserializer = serde_json::Deserializer::from_str(std::str::from_utf8(json).ok()?);
    let found = Search(Some(path)).deserialize(&mut deserializer).ok()?;
    deserializer.end().ok().and(found)
}

/// The rest of the pointer, or `None` for a value that is only checked.
struct Search<'a>(Option<&'a str>);

impl<'de> DeserializeSeed<'de> for Search<'_> {
    type Value = Option<Value>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

macro_rules! skip {
    ($($visit:ident($($type:ty)?)),*) => {$(
        fn $visit<E>(self $(, _: $type)?) -> Result<Self::Value, E> {
            Ok(None)
        }
    )*};
}

impl<'de> Visitor<'de> for Search<'_> {
    type Value = Option<Value>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    skip!(visit_unit(), visit_bool(bool), visit_i64(i64), visit_u64(u64), visit_f64(f64), visit_str(&str));

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<Self::Value, A::Error> {
        while elements.next_element_seed(Search(None))?.is_some() {}
        Ok(None)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<Self::Value, A::Error> {
        let (first, rest) = self.0.and_then(|path| path.split_once('/')).unzip();
        let wanted = first.or(self.0);
        let mut found = None;
        // A name with an escape can't be borrowed, which ends the search. Of two equal names, the last counts.
        while let Some(name) = members.next_key::<&str>()? {
            if name.starts_with("$serde_json") {
                return Err(Error::custom("`Value` gives this name a special meaning"));
            } else if Some(name) != wanted {
                members.next_value_seed(Search(None))?;
            } else if rest.is_some() {
                found = members.next_value_seed(Search(rest))?;
            } else {
                found = Some(members.next_value()?);
            }
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn found_member_is_the_one_that_the_whole_payload_has() {
        let deep = "[".repeat(128) + &"]".repeat(128);
        let values = [
            "1",
            "null",
            r#""a\n""#,
            "1e999",
            r#""\ud800""#,
            "[{}]",
            r#"{"id":2}"#,
            "{}",
            "1}",
            "\"\t\"",
            &deep,
        ];
        let names = ["id", "a", "i\\u0064", "a~1id", "a/id", "", "$serde_json::private::RawValue"];
        let members = names.map(|name| values.map(|value| format!("\"{name}\":{value}"))).concat();
        for (first, second) in
            members.iter().flat_map(|first| members.iter().map(move |second| (first, second)))
        {
            let json = format!("{{{first},{second}}}");
            let whole = serde_json::from_str::<Value>(&json).unwrap_or_default();
            for pointer in ["/id", "/a/id", "/a~1id", "/"] {
                let found = find(json.as_bytes(), pointer);
                assert!(found.is_none() || found.as_ref() == whole.pointer(pointer), "{pointer} in {json}");
            }
        }
        assert_eq!(find(br#"{"x":[1,-1,true,null,"\n"],"a":{"id":"p1"}}"#, "/a/id"), Some("p1".into()));
        assert_eq!(find(b"{\"id\":1,\"a\":\"\xff\"}", "/id"), None);
    }
}
