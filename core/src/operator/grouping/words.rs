//! Decides whether a word of an error describes the cause or the individual message, from its shape and neighbours.

use std::net::Ipv4Addr;

/// Numbers and plain IDs share a mask, because a random ID sometimes consists only of digits.
pub(super) const NUMBER: &str = "#";
pub(super) const PREFIXED_ID: &str = "<id>";
pub(super) const TIME: &str = "<time>";
pub(super) const ADDRESS: &str = "<address>";
pub(super) const VALUE: &str = "<value>";

/// Ports from here on are chosen at random for each connection.
const FIRST_EPHEMERAL_PORT: u16 = 32_768;

/// Words that are followed by an error code.
#[rustfmt::skip]
const CODE_LABELS: &[&str] = &[
    "code", "status", "errno", "sqlstate", "state", "http", "smtp", "grpc", "signal", "rc", "hresult",
    "errcode", "errorcode", "statuscode",
];
/// Kinds of codes that are not error codes.
#[rustfmt::skip]
const OTHER_CODES: &[&str] = &[
    "zip", "postal", "post", "promo", "coupon", "discount", "voucher", "verification", "product", "item",
    "tracking", "bank", "sort", "area",
];
/// Words after which a number from 300 to 599 is a status.
#[rustfmt::skip]
const STATUS_LABELS: &[&str] = &[
    "returned", "returns", "responded", "response", "replied", "reply", "answered", "said", "got",
    "received", "error", "failed", "upstream", "gateway", "api",
];
/// The beginnings of HTTP reason phrases.
#[rustfmt::skip]
const REASON_PHRASES: &[&str] = &[
    "bad request", "bad gateway", "unauthorized", "payment required", "forbidden", "not found",
    "not acceptable", "not implemented", "method not", "request time", "conflict", "gone", "precondition",
    "payload too", "content too", "unsupported media", "unprocessable", "too many", "internal server",
    "service unavailable", "gateway time", "client error", "server error", "moved",
];
/// The prefixes of vendors' error codes, such as `ORA-00060`.
#[rustfmt::skip]
const CODE_PREFIXES: &[&str] = &[
    "E", "ERR", "ERROR", "ORA", "PLS", "TNS", "SQL", "SQLSTATE", "HTTP", "PGRST", "AADSTS", "AMQ", "HY",
    "XX",
];
/// The common classes of SQLSTATE codes.
#[rustfmt::skip]
const SQLSTATE_CLASSES: &[&str] = &[
    "08", "0A", "21", "22", "23", "25", "28", "3D", "3F", "40", "42", "53", "54", "55", "57", "58", "P0",
];
/// Words that are followed by a value of the individual message.
#[rustfmt::skip]
const VALUE_LABELS: &[&str] = &[
    "id", "uuid", "order", "invoice", "customer", "user", "username", "account", "payment", "charge",
    "transaction", "request", "trace", "session", "token", "job", "event", "item", "product", "sku", "ref",
    "reference", "record", "row", "entry", "shipment", "ticket", "offset", "line", "position", "byte",
    "attempt", "amount", "balance", "total", "price", "process", "pid", "email",
];
/// Words after which quoted text is input, rather than a nested error or a name from a schema.
#[rustfmt::skip]
const INPUT_LABELS: &[&str] = &[
    "string", "value", "variant", "input", "name", "key", "file", "path", "address", "tenant", "integer",
    "bigint", "numeric", "date", "parse", "parsing", "for",
];
/// Words that make the number before them a quantity.
#[rustfmt::skip]
const UNITS: &[&str] = &[
    "ms", "s", "sec", "seconds", "milliseconds", "min", "minutes", "hours", "days", "bytes", "kb", "mb",
    "kib", "mib", "cents", "eur", "usd", "gbp", "chf", "jpy", "rows", "items",
];
/// Names that contain digits.
#[rustfmt::skip]
const TECHNICAL_NAMES: &[&str] = &[
    "s3", "ec2", "k8s", "h2", "http2", "utf8", "utf-8", "utf-16", "sha1", "sha256", "sha-256", "md5",
    "crc32", "base64", "x509", "oauth2", "auth0", "ipv4", "ipv6", "v1", "v2", "v3", "v4", "u8", "u16",
    "u32", "u64", "i8", "i16", "i32", "i64", "f32", "f64", "int2", "int4", "int8", "int32", "int64", "2fa",
    "3ds", "4xx", "5xx",
];
/// Prefixes that mark an ID, whatever follows them.
#[rustfmt::skip]
const ID_PREFIXES: &[&str] = &[
    "cus", "acct", "ch", "pi", "pm", "evt", "txn", "usr",
];
/// The prefixes of constraint and index names.
#[rustfmt::skip]
const SCHEMA_PREFIXES: &[&str] = &[
    "pk", "fk", "uq", "uk", "ck", "ix", "idx",
];
/// The names in dates such as `Sun, 27 Dec 2026`.
#[rustfmt::skip]
const CALENDAR: &[&str] = &[
    "Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun", "Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug",
    "Sep", "Oct", "Nov", "Dec",
];

#[derive(Clone, Copy)]
pub(super) enum Class {
    /// Describes the cause.
    Text,
    /// Varies from message to message, and is replaced by this mask.
    Varying(&'static str),
    /// Could be either. It is masked in the group and retained in the variant.
    Doubtful(&'static str),
}

/// The text before a word: `earlier`, `previous`, and then the spaces and punctuation in `gap`.
#[derive(Default)]
pub(super) struct Context<'a> {
    pub(super) earlier: &'a str,
    pub(super) previous: &'a str,
    pub(super) gap: &'a str,
    pub(super) follows_time: bool,
}

impl Context<'_> {
    /// Returns the last two parts of the word's label: `zip` and `code` for "zip code", `zip_code` or `zipCode`.
    fn label(&self) -> (&str, &str) {
        let label = if self.previous == "Some" { self.earlier } else { self.previous };
        if self.gap.contains([',', ';']) {
            return ("", "");
        }
        let camel_case = || {
            let parts = label.split_at_checked(label.rfind(char::is_uppercase)?)?;
            parts.0.ends_with(char::is_lowercase).then_some(parts)
        };
        label.rsplit_once(['_', '-']).or_else(camel_case).unwrap_or((self.earlier, label))
    }

    fn expects_value(&self) -> bool {
        let (qualifier, label) = self.label();
        // In "charging the customer: 503" and `Payment("declined")`, the punctuation introduces a cause.
        let introduces_cause =
            (self.gap.starts_with(": ") || self.gap.contains('(')) && !label.eq_ignore_ascii_case("id");
        is_any(label, VALUE_LABELS) && !introduces_cause
            || label.eq_ignore_ascii_case("code") && is_any(qualifier, OTHER_CODES)
    }
}

pub(super) fn is_any(word: &str, list: &[&str]) -> bool {
    list.iter().any(|known| known.eq_ignore_ascii_case(word))
}

fn count(word: &str, test: impl Fn(&u8) -> bool) -> usize {
    word.bytes().filter(test).count()
}

fn is_digits(word: &str) -> bool {
    !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_digit())
}

/// Classifies quoted text as a whole, or returns `None` if its words are classified individually.
pub(super) fn classify_quoted(context: &Context<'_>) -> Option<Class> {
    if context.expects_value() {
        return Some(Class::Varying(VALUE));
    }
    let label = context.label().1;
    (is_any(label, INPUT_LABELS) || is_any(label, VALUE_LABELS)).then_some(Class::Doubtful(VALUE))
}

/// Classifies `word`, which is followed by the text `after`.
pub(super) fn classify(word: &str, after: &str, context: &Context<'_>) -> Class {
    let digits = count(word, u8::is_ascii_digit);
    if digits == 0 {
        return prefixed_id(word).unwrap_or_else(|| classify_letters(word, after, context));
    }
    let (host, port) = word.split_once(':').unwrap_or((word, ""));
    if host.parse::<Ipv4Addr>().is_ok() {
        let is_client = port.parse().is_ok_and(|port: u16| port >= FIRST_EPHEMERAL_PORT);
        return if is_client { Class::Varying(ADDRESS) } else { Class::Doubtful(ADDRESS) };
    }
    let is_source_line = (context.previous, context.gap) == ("rs", ":");
    if !is_source_line && is_time(word, after, context) {
        return Class::Varying(TIME);
    }
    let is_value = context.expects_value()
        || context.gap.trim_end().ends_with(['$', '€', '£', '¥'])
        || is_any(next_word(after), UNITS)
        || context.previous == "column" && is_digits(word);
    if is_source_line || !is_value && (is_code(word, after, context) || is_technical_name(word)) {
        return Class::Text;
    }
    // These could be an unlabelled status, an application's code such as PAY-4012, a port, or a host such as db-2.
    let name = host.trim_end_matches(|c: char| c.is_ascii_digit());
    let max_digits = match name {
        "" if context.gap == ":" => 4,
        "" | "-" => 3,
        _ if count(name, u8::is_ascii_digit) > 0 || looks_random(name) => 0,
        _ if count(name, u8::is_ascii_lowercase) == 0 => 4,
        _ => 1,
    };
    let is_doubtful = !is_value && (1..=max_digits).contains(&(host.len() - name.len()));
    prefixed_id(word).unwrap_or(if is_doubtful { Class::Doubtful(NUMBER) } else { Class::Varying(NUMBER) })
}

fn next_word(after: &str) -> &str {
    after.trim_start_matches([' ', ',']).split(|c: char| !c.is_alphanumeric()).next().unwrap_or_default()
}

fn classify_letters(word: &str, after: &str, context: &Context<'_>) -> Class {
    if word.len() < 8 {
        let is_date = word.len() == 3
            && CALENDAR.contains(&word)
            && (is_digits(next_word(after)) || CALENDAR.contains(&next_word(after)));
        return if is_date { Class::Varying(TIME) } else { Class::Text };
    }
    let is_hex = word.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-');
    let is_mixed = count(word, u8::is_ascii_uppercase) > 1 && count(word, u8::is_ascii_lowercase) > 0;
    if is_hex || word.split(['-', '_']).any(looks_random) {
        Class::Varying(NUMBER)
    } else if is_mixed && (context.expects_value() || has_rare_letters(word)) {
        Class::Doubtful(NUMBER)
    } else {
        Class::Text
    }
}

/// Recognizes an ID such as `cus_XkQpLmZa`, as opposed to a name such as `card_declined`.
fn prefixed_id(word: &str) -> Option<Class> {
    let (prefix, id) = word.split_once('_')?;
    if prefix.len() < 2 || count(prefix, u8::is_ascii_lowercase) < prefix.len() {
        return None;
    }
    let digits = count(id, u8::is_ascii_digit);
    if SCHEMA_PREFIXES.contains(&prefix) {
        Some(Class::Text)
    } else if ID_PREFIXES.contains(&prefix) && !id.contains('_') && (id.len() > 10 || !is_lowercase(id))
        || digits > 1
        || is_digits(id)
        || id.len() >= 12
            && !id.contains('_')
            && count(id, u8::is_ascii_uppercase) > 2
            && count(id, u8::is_ascii_lowercase) > 0
        || id.split('_').any(looks_random)
    {
        Some(Class::Varying(PREFIXED_ID))
    } else {
        let could_be_id = prefix == "cus" || digits > 0 || id.len() >= 6 && !is_lowercase(id);
        could_be_id.then_some(Class::Doubtful(PREFIXED_ID))
    }
}

fn is_lowercase(word: &str) -> bool {
    !word.bytes().any(|byte| byte.is_ascii_uppercase() || byte.is_ascii_digit())
}

/// Distinguishes random letters from words and from names such as `NoSuchBucketPolicy`.
fn looks_random(word: &str) -> bool {
    if word.len() < 12 || !word.is_ascii() || word.contains(['-', '_']) {
        return false;
    }
    let is_vowel = |byte: &u8| matches!(byte.to_ascii_lowercase(), b'a' | b'e' | b'i' | b'o' | b'u' | b'y');
    let capitals = count(word, u8::is_ascii_uppercase);
    let vowels = count(word, is_vowel);
    if capitals <= 1 || capitals == word.len() {
        return word.as_bytes().split(is_vowel).any(|consonants| consonants.len() >= 7);
    }
    let parts = word.as_bytes().chunk_by(|_, next| next.is_ascii_lowercase());
    let pronounceable: usize =
        parts.filter(|part| part.len() >= 3 && part.iter().any(is_vowel)).map(<[u8]>::len).sum();
    let is_type_name = word.ends_with("Error") || word.ends_with("Exception");
    !is_type_name
        && (pronounceable * 5 < word.len() * 3 || capitals * 4 > word.len() && capitals > vowels + 1)
}

/// Recognizes most of the random words that happen to be pronounceable, but also a few names.
fn has_rare_letters(word: &str) -> bool {
    let rare =
        count(word, |byte| b"jqxzJQXZ".contains(byte)) * 2 + count(word, |byte| b"kvwKVW".contains(byte));
    let mut parts = word.as_bytes().chunk_by(|_, next| next.is_ascii_lowercase());
    rare * 5 > word.len() && parts.any(|part| part.len() < 3)
}

fn is_time(word: &str, after: &str, context: &Context<'_>) -> bool {
    let starts_like = |shape: &&str| {
        let digits_as_zero = word.bytes().map(|byte| if byte.is_ascii_digit() { b'0' } else { byte });
        digits_as_zero.take(shape.len()).eq(shape.bytes())
    };
    let is_day_or_year = is_digits(word) && matches!(word.len(), 1 | 2 | 4);
    ["0000-00-00", "00:00", "0:00", "00.00.0000"].iter().any(starts_like)
        || is_day_or_year
            && (context.follows_time && matches!(context.gap, " " | "  " | ", " | " +")
                || CALENDAR.contains(&next_word(after)))
}

fn is_code(word: &str, after: &str, context: &Context<'_>) -> bool {
    let label = context.label().1;
    let is_labelled = is_any(label, CODE_LABELS) && (label == "HTTP" || !context.gap.contains('/'))
        || is_any(label, &["error", "err"]) && !context.gap.contains(':');
    let is_set_apart = context.previous.is_empty() && after.starts_with(':')
        || context.gap.ends_with(['(', '[']) && after.starts_with([')', ']']);
    let is_sqlstate = word.len() == 5
        && word.get(..2).is_some_and(|class| SQLSTATE_CLASSES.contains(&class))
        && (is_set_apart || word.contains('P') && count(word, u8::is_ascii_digit) == 4);
    let prefix = word.trim_end_matches(|c: char| c.is_ascii_digit());
    let has_prefix = word.len() - prefix.len() <= 6 && is_code_prefix(prefix.trim_end_matches(['-', '_']));
    let is_smtp_status = matches!(word.as_bytes(), [b'4' | b'5', b'.', _, b'.', ..]);
    is_labelled && word.len() <= 10
        || is_sqlstate
        || has_prefix
        || is_smtp_status
        || matches!(word.as_bytes(), [b'3'..=b'5', b'0'..=b'9', b'0'..=b'9'])
            && (is_set_apart || is_described_as_status(after, context))
}

/// A short prefix must be in capitals, because `e123` could be a hexadecimal ID.
fn is_code_prefix(prefix: &str) -> bool {
    CODE_PREFIXES.contains(&prefix)
        || prefix.len() > 2 && (is_any(prefix, CODE_PREFIXES) || is_any(prefix, CODE_LABELS))
}

fn is_described_as_status(after: &str, context: &Context<'_>) -> bool {
    let after = after.trim_start_matches([' ', ':', '(', '-']);
    let is_next =
        |phrase: &&str| after.get(..phrase.len()).is_some_and(|text| text.eq_ignore_ascii_case(phrase));
    let is_filler = matches!(context.previous, "with" | "a" | "was" | "1.0" | "1.1" | "2" | "2.0");
    let label = if is_filler { context.earlier } else { context.label().1 };
    context.previous.is_empty() && context.gap.is_empty()
        || is_any(label, STATUS_LABELS)
        || is_any(label, CODE_LABELS)
        || REASON_PHRASES.iter().any(is_next)
}

fn is_technical_name(word: &str) -> bool {
    let is_name = |part: &str| count(part, u8::is_ascii_digit) == 0 || is_any(part, TECHNICAL_NAMES);
    is_name(word)
        || word.ends_with("Error")
        || word.ends_with("Exception")
        || word.split(['-', '_']).all(is_name)
}
