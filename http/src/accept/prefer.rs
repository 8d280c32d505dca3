//! Parses the `Prefer` header (RFC 7240). Invalid preferences are ignored, as the RFC requires.

use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue};

const APPLIED: HeaderName = HeaderName::from_static("preference-applied");
/// The maximum value of `wait`, in seconds.
const MAX_WAIT: u64 = 600;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Prefer {
    is_async: bool,
    /// The `wait` preference, in seconds.
    wait: Option<u64>,
}

impl Prefer {
    pub(super) fn from_headers(headers: &HeaderMap) -> Self {
        let lines: Vec<_> =
            headers.get_all("prefer").iter().map(|line| String::from_utf8_lossy(line.as_bytes())).collect();
        // If a preference occurs more than once, the first occurrence applies.
        let value_of = |wanted: &str| {
            lines.iter().flat_map(|line| split(line, ',')).find_map(|preference| {
                let preference = split(preference, ';').next()?;
                let (name, value) = preference.split_once('=').unwrap_or((preference, ""));
                name.trim().eq_ignore_ascii_case(wanted).then(|| value.trim().trim_matches('"'))
            })
        };
        let wait = value_of("wait")
            .filter(|value| !value.is_empty() && value.bytes().all(|byte| byte.is_ascii_digit()));
        Self {
            is_async: value_of("respond-async").is_some(),
            wait: wait.map(|digits| digits.parse().unwrap_or(MAX_WAIT).min(MAX_WAIT)),
        }
    }

    /// Returns how long the client is willing to wait for the result, if it stated a preference.
    pub(super) fn max_wait(self) -> Option<Duration> {
        self.wait.or(self.is_async.then_some(0)).map(Duration::from_secs)
    }

    /// Sets `Preference-Applied` on a response. `is_open` is true if the operation has not ended yet.
    pub(super) fn set_applied_header(self, is_open: bool, headers: &mut HeaderMap) {
        let is_async = (self.is_async && is_open).then(|| "respond-async".to_owned());
        let applied: Vec<_> =
            is_async.into_iter().chain(self.wait.map(|wait| format!("wait={wait}"))).collect();
        if let Some(value) = HeaderValue::from_str(&applied.join(", ")).ok().filter(|value| !value.is_empty())
        {
            headers.insert(APPLIED, value);
        }
    }
}

/// Splits `text` at each `separator` that is not inside a quoted string.
fn split(text: &str, separator: char) -> impl Iterator<Item = &str> {
    let mut in_quotes = false;
    let mut is_escaped = false;
    text.split(move |next| {
        let was_escaped = std::mem::replace(&mut is_escaped, false);
        match next {
            _ if was_escaped => {}
            '\\' => is_escaped = in_quotes,
            '"' => in_quotes = !in_quotes,
            _ => return next == separator && !in_quotes,
        }
        false
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefer_header_is_parsed_and_invalid_values_are_ignored() {
        let cases: [(&[&str], bool, Option<u64>); 14] = [
            (&[], false, None),
            (&["respond-async"], true, None),
            (&["Respond-Async, WAIT = 10"], true, Some(10)),
            (&["return=minimal", "wait=\"7\"; x=y", "respond-async;"], true, Some(7)),
            (&["wait=0"], false, Some(0)),
            (&["wait=2, wait=9"], false, Some(2)),
            (&["wait=-1"], false, None),
            (&["wait=x, respond-async"], true, None),
            (&["wait"], false, None),
            (&["wait=1.5"], false, None),
            (&["wait=99999999999"], false, Some(600)),
            (&["wait=99999999999999999999999"], false, Some(600)),
            (&["note=\"a, respond-async, \\\", wait=3\""], false, None),
            (&["handling=lenient; respond-async"], false, None),
        ];
        for (lines, is_async, wait) in cases {
            let headers =
                lines.iter().map(|line| (HeaderName::from_static("prefer"), line.parse().unwrap())).collect();
            assert_eq!(Prefer::from_headers(&headers), Prefer { is_async, wait }, "{lines:?}");
        }
    }
}
