//! Finds the path of the field at which a JSON payload failed to deserialize, such as `items[2].cents`.
//!
//! The keys of a map are content, so they appear as `*`. `serde_path_to_error` would show them.

use std::fmt::Write;
use std::ops::Range;

/// Parses JSON as the type that failed, and returns the error.
type Parse<'a> = &'a dyn Fn(&[u8]) -> Option<serde_json::Error>;

/// Each key on the path costs one more parse of the payload.
const MAX_DEPTH: usize = 8;

enum Step {
    Index(usize),
    /// The location of the current member's key, without its quotes. It is `None` until the key has been read.
    Key(Option<Range<usize>>),
}

/// Returns the path at which `error` occurred, or `None` if that is the top level.
pub(super) fn find(payload: &[u8], error: &serde_json::Error, parse: Parse<'_>) -> Option<String> {
    let at = offset(payload, error);
    let mut path = String::new();
    for step in open_steps(payload.get(..at)?).into_iter().take(MAX_DEPTH) {
        let separator = if path.is_empty() { "" } else { "." };
        match step {
            Step::Index(index) => write!(path, "[{index}]"),
            Step::Key(Some(key)) if is_field(payload, key.clone(), at, parse) => {
                write!(path, "{separator}{}", String::from_utf8_lossy(payload.get(key)?))
            }
            Step::Key(Some(_)) => write!(path, "{separator}*"),
            Step::Key(None) => break,
        }
        .ok()?;
    }
    (!path.is_empty()).then_some(path)
}

fn offset(payload: &[u8], error: &serde_json::Error) -> usize {
    let lines = payload.split_inclusive(|byte| *byte == b'\n').take(error.line().saturating_sub(1));
    lines.map(<[u8]>::len).sum::<usize>() + error.column()
}

/// Returns the arrays and objects that are still open at the end of `json`, outermost first.
fn open_steps(json: &[u8]) -> Vec<Step> {
    let mut steps = Vec::new();
    let mut bytes = json.iter().enumerate();
    while let Some((start, byte)) = bytes.next() {
        match (byte, steps.last_mut()) {
            (b'{', _) => steps.push(Step::Key(None)),
            (b'[', _) => steps.push(Step::Index(0)),
            (b'}' | b']', _) => drop(steps.pop()),
            (b',', Some(Step::Index(index))) => *index += 1,
            (b',', Some(Step::Key(key))) => *key = None,
            (b'"', step) => {
                let mut is_escaped = false;
                let end = bytes.find(|(_, byte)| {
                    let is_end = **byte == b'"' && !is_escaped;
                    is_escaped = **byte == b'\\' && !is_escaped;
                    is_end
                });
                if let (Some(Step::Key(key @ None)), Some((end, _))) = (step, end) {
                    *key = Some(start + 1..end);
                }
            }
            _ => {}
        }
    }
    steps
}

/// Returns whether the type defines the name at `key`. If so, then under another name the faulty value is skipped, or
/// the name is refused before the value is read. A map reads the value under any name, or refuses the key's format.
fn is_field(payload: &[u8], key: Range<usize>, error_at: usize, parse: Parse<'_>) -> bool {
    // If the key itself was refused, another name proves nothing.
    if error_at <= key.end + 1 {
        return false;
    }
    let mut renamed = payload.to_vec();
    renamed.get_mut(key).unwrap_or_default().fill(b'#');
    let Some(error) = parse(&renamed) else { return true };
    let at = offset(&renamed, &error);
    let message = error.to_string();
    at > error_at
        || at < error_at && ["unknown field", "unknown variant"].iter().any(|it| message.starts_with(it))
}
