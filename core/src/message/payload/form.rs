//! Reads payloads of the type `application/x-www-form-urlencoded`. The diagnoses never include the payload's content.
//!
//! A form is recognized by its bytes, because a broker's message or a job often has no content type.

mod probe;

use serde::de::DeserializeOwned;
use serde::de::value::Error;

use super::{detect_encoding, mismatch, without_mark};

/// The standard library's messages for a value that can't be parsed, and their diagnoses.
const UNPARSABLE: [(&str, &str); 7] = [
    ("invalid digit found in string", "expected an integer, but found other text"),
    ("cannot parse integer from empty string", "expected an integer, but found an empty value"),
    ("number too large to fit in target type", "found an integer that is out of range"),
    ("number too small to fit in target type", "found an integer that is out of range"),
    ("invalid float literal", "expected a number, but found other text"),
    ("cannot parse float from empty string", "expected a number, but found an empty value"),
    ("provided string was not `true` or `false`", "expected `true` or `false`, but found other text"),
];

/// Parses a form.
///
/// # Errors
/// Returns a diagnosis that completes the sentence "the payload can't be read: ".
pub fn read_form<T: DeserializeOwned>(payload: Option<&[u8]>) -> Result<T, String> {
    let form = as_form(payload.ok_or("the message has no payload (it is a tombstone); see `Tombstones`")?)?;
    // The parser would silently replace the bytes of another character set.
    if percent_encoding::percent_decode(form).decode_utf8().is_err() {
        return Err("its form is not UTF-8: name its encoding with `Form::decode`".to_owned());
    }
    deserialize(form)
}

/// Parses a form in another character encoding. `decode` converts each name and value, unless it is malformed.
///
/// # Errors
/// Returns a diagnosis that completes the sentence "the payload can't be read: ".
pub fn read_encoded_form<T: DeserializeOwned>(
    payload: &[u8],
    decode: impl Fn(&[u8]) -> Option<String>,
) -> Result<T, String> {
    let decode =
        |bytes: &[u8]| decode(bytes).ok_or("its form is not in the encoding that `Form::decode` names");
    let mut utf8 = form_urlencoded::Serializer::new(String::new());
    for field in fields(as_form(payload)?) {
        let name = decode(&field.name)?;
        let value = decode(&field.value)?;
        utf8.append_pair(&name, &value);
    }
    deserialize(utf8.finish().as_bytes())
}

/// A field whose percent-encoding has been decoded. `form_urlencoded` would replace the bytes that are not UTF-8.
struct Field {
    name: Vec<u8>,
    value: Vec<u8>,
}

fn fields(form: &[u8]) -> impl Iterator<Item = Field> {
    form.split(|byte| *byte == b'&').filter(|pair| !pair.is_empty()).map(|pair| {
        let mut parts = pair.splitn(2, |byte| *byte == b'=');
        let name = unescape(parts.next().unwrap_or_default());
        let value = unescape(parts.next().unwrap_or_default());
        Field { name, value }
    })
}

fn unescape(escaped: &[u8]) -> Vec<u8> {
    let with_spaces: Vec<u8> = escaped.iter().map(|&byte| if byte == b'+' { b' ' } else { byte }).collect();
    percent_encoding::percent_decode(&with_spaces).collect()
}

fn deserialize<T: DeserializeOwned>(form: &[u8]) -> Result<T, String> {
    if let Ok(value) = serde_urlencoded::from_bytes(form) {
        return Ok(value);
    }
    let pairs: Vec<&[u8]> = form.split(|byte| *byte == b'&').filter(|pair| !means_none::<T>(pair)).collect();
    let form = pairs.join(&b'&');
    serde_urlencoded::from_bytes(&form).map_err(|error| diagnose::<T>(&form, &error))
}

/// Returns whether `pair` has an empty value for an `Option` of a type that can't be empty, such as a number.
fn means_none<T: DeserializeOwned>(pair: &[u8]) -> bool {
    let Some((name, value)) = form_urlencoded::parse(pair).next() else { return false };
    // A missing field is reported only after the pair itself has been accepted.
    let is_refusal = |error: Error| !error.to_string().starts_with("missing field");
    value.is_empty()
        && probe::is_optional::<T>(&name)
        && serde_urlencoded::from_bytes::<T>(pair).is_err_and(is_refusal)
}

/// Returns the first value of the field that `pointer` names, such as `/From`. An empty value counts as missing.
#[must_use]
pub fn form_field(payload: &[u8], pointer: &str) -> Option<String> {
    let wanted = field_name(pointer)?;
    let (_, value) = form_urlencoded::parse(as_form(payload).ok()?).find(|(name, _)| *name == wanted)?;
    (!value.is_empty()).then(|| value.into_owned())
}

/// Returns the bytes of each value of the field that `pointer` names.
pub(crate) fn field_values(form: &[u8], pointer: &str) -> Vec<Vec<u8>> {
    let Some(wanted) = field_name(pointer) else { return Vec::new() };
    fields(form).filter(|field| field.name == wanted.as_bytes()).map(|field| field.value).collect()
}

fn field_name(pointer: &str) -> Option<String> {
    let segment = pointer.strip_prefix('/').filter(|segment| !segment.contains('/'))?;
    Some(segment.replace("~1", "/").replace("~0", "~"))
}

/// Refuses other kinds of content. The parser accepts any bytes, and would find fields in a URL inside of JSON.
pub(crate) fn as_form(payload: &[u8]) -> Result<&[u8], String> {
    let form = without_mark(payload).trim_ascii();
    let mut first_name = form.iter().take_while(|byte| **byte != b'=');
    let problem = match form {
        [b'{' | b'[' | b'"', ..] => "is JSON, not a form: use `Json`",
        [b'<', ..] => "is XML or HTML, not a form",
        [b'-', b'-', ..] => "is a multipart form, not a URL-encoded one",
        [] => return Ok(form),
        _ if form.contains(&b'=') && !first_name.any(u8::is_ascii_control) => return Ok(form),
        _ => detect_encoding(form).unwrap_or("is not a URL-encoded form, such as `a=1&b=2`"),
    };
    Err(format!("it {problem}"))
}

fn diagnose<T: DeserializeOwned>(form: &[u8], error: &Error) -> String {
    let message = error.to_string();
    let unparsable = UNPARSABLE.iter().find(|(text, _)| *text == message);
    let problem = unparsable.map_or_else(|| mismatch::describe(&message), |(_, text)| (*text).to_owned());
    match faulty_field::<T>(form, error) {
        Some(field) if !message.starts_with("missing field") => format!("{problem}, in `{field}`"),
        _ => problem,
    }
}

/// Returns the field of `T` whose value causes `error` by itself. Any other name in the form is content.
fn faulty_field<T: DeserializeOwned>(form: &[u8], error: &Error) -> Option<&'static str> {
    let fields = probe::field_names::<T>();
    form.split(|byte| *byte == b'&').find_map(|pair| {
        let (name, _) = form_urlencoded::parse(pair).next()?;
        let field = fields.iter().copied().find(|field| name == *field)?;
        serde_urlencoded::from_bytes::<T>(pair).is_err_and(|own| own == *error).then_some(field)
    })
}

#[cfg(test)]
mod tests {
    use super::form_field;

    #[test]
    fn pointer_selects_the_first_decoded_value_of_a_field() {
        for (payload, pointer, expected) in [
            ("To=1&From=%2B49+30", "/From", Some("+49 30")),
            ("\u{feff}From=7\r\n", "/From", Some("7")),
            ("From=7&From=8", "/From", Some("7")),
            ("data%5Bid%5D=7", "/data[id]", Some("7")),
            ("a%2Fb=7", "/a~1b", Some("7")),
            ("a%2Fb=7", "/a/b", None),
            ("From=&To=1", "/From", None),
            ("from=7", "/From", None),
        ] {
            assert_eq!(form_field(payload.as_bytes(), pointer).as_deref(), expected, "{payload}");
        }
    }

    #[test]
    fn url_inside_other_content_is_no_form() {
        for start in ["{\"url\":\"", " [\"", "\u{feff}\"", "<a href=\"", "\n\u{12}"] {
            assert_eq!(form_field(format!("{start}/?a=1&From=7&b=2\"").as_bytes(), "/From"), None, "{start}");
        }
    }
}
