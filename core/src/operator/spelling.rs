//! Searches bytes for a text in the spellings that producers use: any case, UTF-16, Latin-1, Base64, and the escapes
//! of JSON, Rust, URLs, XML and HTML.

use std::borrow::Cow;

/// How often a text may have been escaped or encoded, as with JSON in an SNS envelope that an error quotes.
const MAX_DEPTH: u8 = 4;
/// A shorter text occurs by chance, in random bytes or at the end of a truncated error.
const MIN_DISTINCTIVE_LEN: usize = 8;
/// None of these is a top-level domain, so an email address ends before them.
const FILE_EXTENSIONS: [&str; 10] =
    [".pdf", ".csv", ".txt", ".json", ".xml", ".htm", ".eml", ".png", ".jpg", ".xls"];

/// How a text occurs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Found {
    #[default]
    Nowhere,
    /// Only as a part of something longer, like `cus_42` in `cus_421`.
    WithinWord,
    Whole,
}

/// A text to search for, in lower case. It has no `Debug`, because it is usually personal data.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Needle(String);

impl Needle {
    pub(super) fn new(text: &str) -> Self {
        Self(fold_case(text.trim()))
    }

    pub(super) fn char_count(&self) -> usize {
        self.0.chars().count()
    }

    pub(super) fn find(&self, bytes: &[u8]) -> Found {
        if self.0.is_empty() { Found::Nowhere } else { self.find_encoded(bytes, MAX_DEPTH) }
    }

    /// Returns whether this has only letters, so that a consumer or a topic could have the same name by chance.
    pub(super) fn is_plain_word(&self) -> bool {
        self.0.chars().all(char::is_alphabetic)
    }

    /// Returns whether the truncated `text` ends in the middle of this needle.
    pub(super) fn is_cut_in(&self, text: &str) -> bool {
        let text = fold_case(text);
        (MIN_DISTINCTIVE_LEN..self.0.len())
            .filter_map(|len| self.0.get(..len))
            .any(|start| text.ends_with(start))
    }

    fn find_encoded(&self, bytes: &[u8], depth: u8) -> Found {
        let text = to_text(bytes);
        let Some(depth) = depth.checked_sub(1) else { return self.find_plain(&text) };
        if let Some(unescaped) = unescape(&text) {
            // The unescaped text has the real word boundaries, but the needle itself may look like an escape.
            return match self.find_encoded(&unescaped, depth) {
                Found::Nowhere => self.find_plain(&text),
                found => found,
            };
        }
        let runs = text.as_bytes().split(|byte| base64_digit(*byte).is_none());
        runs.filter(|run| 3 * run.len() >= 4 * self.0.len().max(MIN_DISTINCTIVE_LEN))
            .map(from_base64)
            .filter(|decoded| self.0.len() >= MIN_DISTINCTIVE_LEN || str::from_utf8(decoded).is_ok())
            .chain(from_utf16(bytes))
            .map(|decoded| self.find_encoded(&decoded, depth))
            .fold(self.find_plain(&text), Found::max)
    }

    fn find_plain(&self, text: &str) -> Found {
        let text = fold_case(text);
        let as_form_value = self.0.contains(' ').then(|| self.0.replace(' ', "+"));
        let mut is_binary = None;
        let mut found = Found::Nowhere;
        for spelling in [&self.0].into_iter().chain(&as_form_value) {
            for (at, _) in text.match_indices(spelling.as_str()) {
                let (before, after) =
                    (text.get(..at).unwrap_or_default(), text.get(at + spelling.len()..).unwrap_or_default());
                let is_joined = spelling.starts_with(is_word_char) && self.continues(before.chars().rev())
                    || spelling.ends_with(is_word_char) && self.continues(after.chars())
 && !FILE_EXTENSIONS.iter().any(|extension| after.starts_with(extension))
 // As in O'Neil, but not in a literal such as b'Neil'.
 || before.strip_suffix('\'').is_some_and(|rest| rest.ends_with(is_word_char)) && !after.starts_with('\'')
                    || is_uuid_group(&text, at, spelling.len());
                if !is_joined
                    || self.follows_its_length(before)
                        && *is_binary.get_or_insert_with(|| {
                            text.contains(|c: char| c.is_control() && !c.is_whitespace())
                        })
                {
                    return Found::Whole;
                }
                found = Found::WithinWord;
            }
        }
        found
    }

    /// Returns whether the characters beside a match make it a part of another word, name or email address.
    fn continues(&self, mut beside: impl Iterator<Item = char>) -> bool {
        match beside.next() {
            Some('.' | '-' | '_' | '+') if self.0.contains('@') => beside.next(),
            Some('-' | '\u{2010}' | '\u{2011}')
                if self.0.chars().all(|c| c.is_alphabetic() || " .'-".contains(c)) =>
            {
                beside.next().filter(|c| c.is_alphabetic())
            }
            next => next,
        }
        .is_some_and(is_word_char)
    }

    /// Protobuf and Avro delimit a string only by its length, and the bytes around it can look like letters.
    fn follows_its_length(&self, before: &str) -> bool {
        let prefixes = [self.0.len(), 2 * self.0.len()].into_iter().filter_map(|len| u8::try_from(len).ok());
        prefixes.map(|len| char::from(len.to_ascii_lowercase())).any(|prefix| before.ends_with(prefix))
    }
}

/// Returns whether the `len` bytes from `at` are one group of a UUID. Among many UUIDs, some have any four digits.
fn is_uuid_group(text: &str, at: usize, len: usize) -> bool {
    const GROUPS: [(usize, usize); 5] = [(0, 8), (9, 4), (14, 4), (19, 4), (24, 12)];
    let is_uuid = |text: &str| {
        text.bytes().all(|byte| byte == b'-' || byte.is_ascii_hexdigit())
            && text.split('-').map(str::len).eq(GROUPS.map(|(_, len)| len))
    };
    let starts = GROUPS.iter().filter(|group| group.1 == len).filter_map(|group| at.checked_sub(group.0));
    starts.filter_map(|start| text.get(start..start + 36)).any(is_uuid)
}

/// Excludes the East Asian scripts, which put no spaces between words.
fn is_word_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || c.is_alphabetic() && ('\u{c0}'..'\u{2e80}').contains(&c)
}

pub(super) fn fold_case(text: &str) -> String {
    let lower = text.to_lowercase();
    if lower.is_ascii() {
        lower
    } else {
        lower.replace('ς', "σ").replace('ß', "ss").replace('’', "'").replace('\u{a0}', " ")
    }
}

/// Reads UTF-8, and any other bytes as Latin-1.
pub(super) fn to_text(bytes: &[u8]) -> Cow<'_, str> {
    str::from_utf8(bytes).map(Cow::Borrowed).unwrap_or_else(|_| {
        let chunks = bytes.utf8_chunks();
        chunks
            .flat_map(|chunk| chunk.valid().chars().chain(chunk.invalid().iter().copied().map(char::from)))
            .collect()
    })
}

fn from_utf16(bytes: &[u8]) -> Option<Vec<u8>> {
    let unit: fn([u8; 2]) -> u16 = match bytes {
        [0xff, 0xfe, ..] | [1..=255, 0, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] | [0, 1..=255, ..] => u16::from_be_bytes,
        _ => return None,
    };
    let units: Vec<_> = bytes.as_chunks::<2>().0.iter().copied().map(unit).collect();
    Some(String::from_utf16_lossy(&units).into_bytes())
}

/// Accepts both the standard and the URL-safe alphabet.
const fn base64_digit(byte: u8) -> Option<u8> {
    Some(match byte {
        b'A'..=b'Z' => byte - b'A',
        b'a'..=b'z' => byte - b'a' + 26,
        b'0'..=b'9' => byte - b'0' + 52,
        b'+' | b'-' => 62,
        b'/' | b'_' => 63,
        _ => return None,
    })
}

fn from_base64(run: &[u8]) -> Vec<u8> {
    let decode = |group: &[u8]| {
        let digits = group.iter().copied().filter_map(base64_digit).zip([26, 20, 14, 8]);
        let bits: u32 = digits.map(|(digit, shift)| u32::from(digit) << shift).sum();
        bits.to_be_bytes().into_iter().take(group.len() - 1)
    };
    run.chunks(4).flat_map(decode).collect()
}

/// Removes one level of escapes. Returns `None` if there are none.
fn unescape(text: &str) -> Option<Vec<u8>> {
    let mut unescaped = Vec::new();
    let mut copied = 0;
    for (at, mark) in text.match_indices(['\\', '%', '&']) {
        // There is no such range for a mark that belongs to the previous escape.
        let Some((before, rest)) = text.get(copied..at).zip(text.get(at + 1..)) else { continue };
        let escape = match mark {
            "\\" => backslash_escape(rest),
            "&" => entity(rest),
            _ => rest.split_at_checked(2).and_then(|(digits, rest)| Some((code_point(digits)?, rest))),
        };
        let Some((c, rest)) = escape else { continue };
        unescaped.extend(before.bytes());
        match u8::try_from(c) {
            Ok(byte) if mark == "%" => unescaped.push(byte),
            _ => unescaped.extend(c.encode_utf8(&mut [0; 4]).bytes()),
        }
        copied = text.len() - rest.len();
    }
    unescaped.extend(text.get(copied..).filter(|_| copied > 0)?.bytes());
    Some(unescaped)
}

fn code_point(hex_digits: &str) -> Option<char> {
    char::from_u32(u32::from_str_radix(hex_digits, 16).ok()?)
}

/// Works like `split_once`, but looks only a few bytes ahead, so that a search takes linear time.
fn split_near(text: &str, end: u8) -> Option<(&str, &str)> {
    let at = text.bytes().take(10).position(|byte| byte == end)?;
    text.get(..at).zip(text.get(at + 1..))
}

/// Returns the character that the text after a backslash stands for, and the remaining text.
fn backslash_escape(text: &str) -> Option<(char, &str)> {
    fn unit(text: &str) -> Option<(u16, &str)> {
        let (digits, rest) = text.split_at_checked(4)?;
        Some((u16::from_str_radix(digits, 16).ok()?, rest))
    }
    if let Some((digits, rest)) = text.strip_prefix("u{").and_then(|text| split_near(text, b'}')) {
        return Some((code_point(digits)?, rest));
    }
    match text.split_at_checked(1)? {
        ("n" | "r" | "t" | "b" | "f", rest) => Some((' ', rest)),
        (literal @ ("\\" | "/" | "\"" | "'"), rest) => Some((literal.chars().next()?, rest)),
        ("u", rest) => {
            let (first, rest) = unit(rest)?;
            char::from_u32(first.into()).map(|c| (c, rest)).or_else(|| {
                let (second, rest) = unit(rest.strip_prefix("\\u")?)?;
                Some((char::decode_utf16([first, second]).next()?.ok()?, rest))
            })
        }
        _ => None,
    }
}

/// The same, for the text after an ampersand.
fn entity(text: &str) -> Option<(char, &str)> {
    let (name, rest) = split_near(text, b';')?;
    // The library refuses the numbers of control characters, which separate the fields of an escaped binary message.
    let c = match (name.strip_prefix("#x").or_else(|| name.strip_prefix("#X")), name.strip_prefix('#')) {
        (Some(hex_digits), _) => code_point(hex_digits)?,
        (None, Some(digits)) => char::from_u32(digits.parse().ok()?)?,
        // An unknown name is returned unchanged, and so is not a single character.
        (None, None) => html_escape::decode_html_entities(&format!("&{name};")).parse().ok()?,
    };
    Some((c, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_found_behind_html_entities() {
        for (text, html) in [
            ("Jörg O'Neil", "J&Ouml;RG&nbsp;O&rsquo;Neil"),
            ("Jörg O'Neil", "J&#246;rg&#x20;O&#X27;Neil"),
            ("a+b@example.com", "&lt;a&plus;b&commat;example&period;com&gt;"),
            ("Œuvre Šÿß", "&OElig;uvre &Scaron;&Yuml;&szlig;"),
            ("Łukasz Dvořák", "&Lstrok;ukasz Dvo&rcaron;&aacute;k"),
            ("Jörg", "J&amp;ouml;rg"),
            ("R&D; Jörg", "R&D; J&ouml;rg"),
            ("Anna", "x&#4;Anna&#x12;x"),
            ("A&B&C", "A&B&amp;C"),
        ] {
            assert_eq!(Needle::new(text).find(html.as_bytes()), Found::Whole, "{html}");
        }
    }
}
