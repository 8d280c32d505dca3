//! Splits an error into words and into values that contain punctuation, and writes its [`Pattern`].

use std::net::Ipv6Addr;

use super::Pattern;
use super::words::{self, ADDRESS, Class, Context, NUMBER, TIME, VALUE};

pub(super) fn mask(error: &str) -> Pattern {
    let buffer = || String::with_capacity(error.len());
    let mut pattern = Pattern { group: buffer(), variant: buffer() };
    let mut context = Context::default();
    let mut at = 0;
    let mut gap_start = 0;
    while let Some(rest) = error.get(at..)
        && let Some(first) = rest.chars().next()
    {
        context.gap = error.get(gap_start..at).unwrap_or_default();
        let Some((token, class)) = next_token(rest, first, &context) else {
            pattern.group.push(first);
            pattern.variant.push(first);
            at += first.len_utf8();
            continue;
        };
        let (group, variant) = match class {
            Class::Text => (token, token),
            Class::Varying(mask) => (mask, mask),
            Class::Doubtful(mask) => (mask, token),
        };
        push(&mut pattern.group, token, group);
        push(&mut pattern.variant, token, variant);
        at += token.len();
        gap_start = at;
        (context.earlier, context.previous) = (context.previous, token);
        context.follows_time = group == TIME;
    }
    pattern
}

/// Appends `text` in place of `token`. An ID retains its prefix, and the words of one time become one mask.
fn push(pattern: &mut String, token: &str, text: &str) {
    if text == words::PREFIXED_ID {
        pattern.push_str(token.split_inclusive('_').next().unwrap_or_default());
    } else if text == TIME
        && let Some(before) = pattern.trim_end_matches([' ', ',', '+']).strip_suffix(TIME)
    {
        pattern.truncate(before.len());
    }
    pattern.push_str(text);
}

/// Returns the token at the start of `rest`, or `None` if its `first` character is only punctuation.
fn next_token<'a>(rest: &'a str, first: char, context: &Context<'_>) -> Option<(&'a str, Class)> {
    if let Some(value) = delimited_value(rest, context) {
        return Some(value);
    }
    let is_negative = first == '-' && rest.as_bytes().get(1).is_some_and(u8::is_ascii_digit);
    if !is_letter_or_digit(first) && !is_negative {
        return None;
    }
    let (word, after) = rest.split_at_checked(word_len(rest))?;
    let compound = if after.starts_with(' ') { None } else { compound_value(rest) };
    compound.or_else(|| Some((word, words::classify(word, after, context))))
}

/// Excludes the East Asian scripts, which put no spaces around a value.
fn is_letter_or_digit(c: char) -> bool {
    c.is_alphanumeric() && c < '\u{2e80}'
}

/// Punctuation between digits belongs to the word, so that an amount, a time or an IPv4 address is one word.
fn word_len(text: &str) -> usize {
    let is_digit = |at: usize| text.as_bytes().get(at).is_some_and(u8::is_ascii_digit);
    let ends_word = |&(at, c): &(usize, char)| match c {
        '-' | '_' => false,
        '.' | ',' | ':' | '+' => !is_digit(at.wrapping_sub(1)) || !is_digit(at + 1),
        _ => !is_letter_or_digit(c),
    };
    text.char_indices().find(ends_word).map_or(text.len(), |(at, _)| at)
}

fn take_while(text: &str, accepts: impl Fn(char) -> bool) -> &str {
    text.split(|c| !accepts(c)).next().unwrap_or_default()
}

/// Recognizes a value by the punctuation before it: a quoted value, a URL's query, or a row that PostgreSQL quotes.
fn delimited_value<'a>(rest: &'a str, context: &Context<'_>) -> Option<(&'a str, Class)> {
    let (value, class) = match context.gap.as_bytes() {
        b")=(" => (rest.split_once(')')?.0, Class::Varying(VALUE)),
        b" (" if (context.earlier, context.previous) == ("row", "contains") => {
            (rest.rsplit_once(')')?.0, Class::Varying(VALUE))
        }
        b"?" | b"/?" => {
            let query = take_while(rest, |c| !c.is_whitespace() && !")\"'".contains(c));
            (query.contains('=').then(|| query.trim_end_matches([':', ',']))?, Class::Varying(VALUE))
        }
        [.., b' ' | b':' | b'=' | b'(', quote @ (b'"' | b'\'' | b'`')] => {
            (rest.split_once(char::from(*quote))?.0, words::classify_quoted(context)?)
        }
        _ => return None,
    };
    let is_number = value.contains(|c: char| c.is_ascii_digit()) && value.len() > 3 && !value.contains(' ');
    (!value.is_empty()).then_some((value, if is_number { Class::Varying(VALUE) } else { class }))
}

/// Recognizes an email address, an IPv6 address or padded Base64.
fn compound_value(rest: &str) -> Option<(&str, Class)> {
    let email = take_while(rest, |c| is_letter_or_digit(c) || matches!(c, '.' | '_' | '-' | '+' | '@'));
    let email = email.trim_end_matches('.');
    if email.split_once('@').is_some_and(|(_, domain)| domain.contains('.')) {
        return Some((email, Class::Varying("<email>")));
    }
    let address = take_while(rest, |c| c.is_ascii_alphanumeric() || c == ':').trim_end_matches(':');
    if address.contains(|c: char| c.is_ascii_digit()) && address.parse::<Ipv6Addr>().is_ok() {
        return Some((address, Class::Doubtful(ADDRESS)));
    }
    let base64 = take_while(rest, |c| c.is_ascii_alphanumeric() || matches!(c, '+' | '/' | '='));
    let is_base64 = base64.len() >= 24 && base64.len().is_multiple_of(4) && base64.ends_with('=');
    is_base64.then_some((base64, Class::Varying(NUMBER)))
}
