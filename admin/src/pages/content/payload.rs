//! Renders a payload as indented JSON, as text or as a hex dump.

use maud::{Html, html};
use serde::de::IgnoredAny;

use crate::params::Params;
use crate::text::{MAX_PAYLOAD_CHARS, count, payload_block};

const MAX_HEX_BYTES: usize = 16 * 1024;
/// Deeper levels of JSON are not indented any further.
const MAX_INDENT: usize = 32;

/// Renders the payload in the `requested` view, or else in the view that suits it. `params` selects its message.
pub(super) fn viewer(payload: &[u8], requested: Option<&str>, params: &Params) -> Html {
    let json = str::from_utf8(payload).ok().filter(|text| serde_json::from_str::<IgnoredAny>(text).is_ok());
    let (view, (content, is_complete)) = match (requested, json) {
        (Some("json") | None, Some(json)) => {
            let (indented, is_complete) = indent_json(json);
            ("json", (payload_block(indented), is_complete))
        }
        _ if requested.map_or_else(|| is_binary(payload), |view| view == "hex") => {
            ("hex", (html! { pre.hex tabindex="0" { (hex_dump(payload)) } }, payload.len() <= MAX_HEX_BYTES))
        }
        // The block itself says how much it omits.
        _ => ("text", (payload_block(payload), true)),
    };
    html! {
        form.heading #payload method="post" action={ (params.link("look")) "#payload" } {
            h3 { "Payload " small { (count(payload.len() as u64, "byte")) } }
            p.buttons {
                @for (name, label) in [("json", "JSON"), ("text", "Text"), ("hex", "Hex")] {
                    @if name != "json" || json.is_some() {
                        button id={ "view-" (name) } name="view" value=(name) aria-pressed=(name == view) { (label) }
                    }
                }
                button #download formaction=(params.link("download")) { "Download" }
            }
        }
        (content)
        @if !is_complete { p.quiet { "Only the beginning is shown. Download the payload to see all of it." } }
    }
}

/// Returns whether more than a tenth of the payload's first bytes are not text.
fn is_binary(payload: &[u8]) -> bool {
    let start = payload.get(..1024).unwrap_or(payload);
    let invalid: usize = start.utf8_chunks().map(|chunk| chunk.invalid().len()).sum();
    let controls = start.iter().filter(|byte| byte.is_ascii_control() && !byte.is_ascii_whitespace()).count();
    (invalid + controls) * 10 > start.len()
}

/// Indents valid JSON, and returns whether all of it fits on a page.
///
/// Only whitespace changes. Parsing and printing would round numbers, sort keys and drop duplicate keys, and any of
/// those may be the cause of the failure.
fn indent_json(json: &str) -> (String, bool) {
    let mut indented = String::new();
    let mut depth = 0_usize;
    let mut previous = ' ';
    let mut is_in_string = false;
    let mut is_escaped = false;
    for c in json.chars() {
        // One character adds at most a line break, an indent and itself.
        if indented.len() + 2 * MAX_INDENT + 2 > MAX_PAYLOAD_CHARS {
            return (indented, false);
        }
        if is_in_string {
            is_in_string = is_escaped || c != '"';
            is_escaped = !is_escaped && c == '\\';
        } else if c.is_ascii_whitespace() {
            continue;
        } else {
            let has_opened = matches!(previous, '{' | '[');
            let closes = matches!(c, '}' | ']');
            depth = (depth + usize::from(has_opened)).saturating_sub(usize::from(closes));
            if has_opened != closes || previous == ',' {
                indented.push('\n');
                indented.extend(std::iter::repeat_n("  ", depth.min(MAX_INDENT)));
            } else if previous == ':' {
                indented.push(' ');
            }
            (is_in_string, previous) = (c == '"', c);
        }
        indented.push(c);
    }
    (indented, true)
}

/// Formats lines of an offset, 16 bytes in hexadecimal, and the same bytes in ASCII.
fn hex_dump(payload: &[u8]) -> String {
    let lines = payload.chunks(16).zip((0..MAX_HEX_BYTES).step_by(16)).map(|(bytes, offset)| {
        let hex: Vec<_> = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        let ascii: String = bytes
            .iter()
            .map(|&byte| if matches!(byte, b' '..=b'~') { char::from(byte) } else { '.' })
            .collect();
        format!("{offset:04x}  {:47}  {ascii}", hex.join(" "))
    });
    lines.collect::<Vec<_>>().join("\n")
}
