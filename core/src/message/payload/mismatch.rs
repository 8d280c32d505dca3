//! Describes a value that does not fit its Rust type. Serde's messages quote the value, so only the parts that come
//! from the program are passed on.

/// An enum can have hundreds of variants.
const MAX_EXPECTED_CHARS: usize = 120;

/// The start of each of serde's messages, and what it says was found.
const FOUND: [(&str, &str); 15] = [
    ("invalid type: string", "a string"),
    ("invalid type: integer", "an integer"),
    ("invalid type: floating point", "a floating-point number"),
    ("invalid type: boolean", "a boolean"),
    ("invalid type: null", "null"),
    ("invalid type: unit value", "null"),
    ("invalid type: sequence", "an array"),
    ("invalid type: map", "an object"),
    ("invalid type: ", "another type"),
    ("invalid value: integer", "an integer that is out of range"),
    ("invalid value: string", "a string with other content"),
    ("invalid value: ", "another value"),
    ("invalid length ", "another length"),
    ("unknown variant `", "an unknown variant"),
    ("unknown field `", "an unknown field"),
];

/// The starts of the messages that name only a field or a type of the program.
const WITHOUT_CONTENT: [&str; 3] =
    ["missing field `", "duplicate field `", "data did not match any variant of untagged enum "];

/// Rewrites the `message` of a deserialization error, which must not include the error's location.
pub(super) fn describe(message: &str) -> String {
    if WITHOUT_CONTENT.iter().any(|start| message.starts_with(start)) {
        return message.to_owned();
    }
    let Some((_, found)) = FOUND.iter().find(|(start, _)| message.starts_with(start)) else {
        return "a value is not valid for its type".to_owned();
    };
    // The value comes first and can contain the separator, so only the last one is serde's, if it wrote one.
    let expects_nothing =
        message.ends_with("there are no variants") || message.ends_with("there are no fields");
    let Some((_, expected)) = message.rsplit_once(", expected ").filter(|_| !expects_nothing) else {
        return format!("found {found}");
    };
    let mut rest = without_additions(expected).chars();
    let expected: String = rest.by_ref().take(MAX_EXPECTED_CHARS).collect();
    let ellipsis = if rest.next().is_some() { "..." } else { "" };
    format!("expected {expected}{ellipsis}, but found {found}")
}

/// A hand-written `Deserialize` may append the value to serde's message.
fn without_additions(text: &str) -> &str {
    let starts = [": ", ";", "\"", "'", "{", "[", "(", "\n", " at line "];
    let end = starts.into_iter().filter_map(|start| text.find(start)).min();
    end.and_then(|end| text.get(..end)).unwrap_or(text).trim_end()
}
