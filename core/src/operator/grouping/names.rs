//! Masks the names of hosts and tenants in a pattern whose other values are already masked.
//!
//! A plain word needs evidence, because "acme: timed out" reads like "redis: timed out". It is a name if it has a label,
//! if it holds a certificate, or if the message itself carries it.

use super::words::{ADDRESS, NUMBER, PREFIXED_ID, VALUE, is_any};

const HOST: &str = "<host>";
const NAME: &str = "<name>";
const QUOTES: [char; 8] = ['"', '\'', '`', '\\', '“', '”', '‘', '’'];

const HOST_LABELS: &[&str] = &["host", "hostname", "domain", "dnsname", "sni", "cn"];
const TENANT_LABELS: &[&str] = &["tenant", "org", "organization", "organisation", "workspace", "merchant"];
/// Labels that usually begin a phrase, as in "server busy". They need more evidence of a name.
const WEAK_HOST_LABELS: &[&str] = &["server", "node", "peer", "broker"];
const WEAK_TENANT_LABELS: &[&str] = &["customer", "account", "client", "shop", "team", "company"];
/// Things that are often named after their tenant.
const RESOURCE_LABELS: &[&str] = &["database", "schema", "bucket", "vhost", "realm"];
/// Words that continue a label, as in "unknown account type".
#[rustfmt::skip]
const ATTRIBUTES: &[&str] = &[
    "type", "kind", "version", "format", "number", "code", "region", "role", "currency", "phone", "file", "url",
    "driver", "table", "column", "field", "row", "record", "registry", "exception",
];
const PREPOSITIONS: &[&str] = &["for", "of", "to", "from", "on", "at", "in", "by", "with"];
#[rustfmt::skip]
const VERBS: &[&str] = &[
    "is", "was", "has", "had", "does", "did", "not", "can", "cannot", "could", "must", "may", "will", "isn",
    "doesn", "hasn", "didn", "wasn",
];
/// Words that describe a host or a tenant, in the place where its name could be.
#[rustfmt::skip]
const PROSE: &[&str] = &[
    "a", "an", "the", "no", "and", "or", "but", "after", "because", "while", "when", "already", "still", "too",
    "over", "down", "up", "gone", "busy", "full", "empty", "none", "null", "unknown", "invalid", "inactive",
    "offline", "frozen", "forbidden", "overdue", "unpaid", "unhealthy", "lost", "reset", "sent", "failed",
    "expired", "refused", "denied", "suspended", "disabled", "deleted", "blocked", "locked", "closed",
    "missing", "unreachable", "unavailable", "exists", "error", "failure", "timeout", "deadlock", "conflict",
    "mismatch", "id", "name", "slug", "key", "token", "secret", "credentials", "certificate", "quota", "limit",
    "plan", "license", "subscription", "balance", "config", "settings", "database", "schema", "data", "lookup",
    "header", "address", "email", "status", "state", "policy", "profile", "owner", "admin", "user", "account",
    "connection", "request", "response", "import", "export", "sync", "setup", "event", "some",
];
/// The common top-level domains with more than two letters, and the usual private ones.
#[rustfmt::skip]
const DOMAINS: &[&str] = &[
    "com", "net", "org", "edu", "gov", "biz", "info", "app", "dev", "cloud", "tech", "shop", "store", "online",
    "site", "xyz", "example", "test", "local", "localhost", "localdomain", "internal", "intranet", "lan",
    "corp", "svc", "consul",
];
/// Endings of files and fields that could be mistaken for a top-level domain.
#[rustfmt::skip]
const NOT_DOMAINS: &[&str] = &[
    "id", "rs", "py", "js", "ts", "go", "rb", "cs", "sh", "md", "gz", "db", "so", "to", "ip", "ok", "pem",
    "crt", "key", "json", "toml", "yaml", "sock",
];
/// Parts of words that show an error to be about the network. A host can have any top-level domain there.
#[rustfmt::skip]
const NETWORK: &[&str] = &[
    "cert", "tls", "ssl", "handshake", "connect", "dns", "resolve", "reach", "lookup", "tcp", "http",
    "timed out", "timeout", "respond", "is down", "unavailable",
];
/// Words after which a name with dots comes from a schema.
const SCHEMA_LABELS: &[&str] = &["field", "column", "relation", "table", "type", "property", "file", "topic"];

/// A word with its dots and masks, and the punctuation before it.
#[derive(Clone, Copy, Default)]
struct Word<'a> {
    gap: &'a str,
    text: &'a str,
    has_port: bool,
}

/// Returns the names that a message carries in its `keys` and in `headers` such as `tenant-id`, if `error` has them.
pub(super) fn carried<'a>(
    error: &str,
    keys: impl Iterator<Item = &'a [u8]>,
    headers: impl Iterator<Item = (&'a str, &'a [u8])>,
) -> Vec<String> {
    let tenants = headers.filter(|(header, _)| matches!(label_kind(header), Some((NAME, _))));
    let error = error.to_ascii_lowercase();
    keys.chain(tenants.map(|(_, value)| value))
        .filter_map(|name| Some(str::from_utf8(name).ok()?.trim_matches(QUOTES).to_ascii_lowercase()))
        // A number or a common word could be in the error by chance.
        .filter(|name| name.len() > 1 && name.contains(char::is_alphabetic) && !is_prose(name))
        .filter(|name| error.contains(name))
        .collect()
}

pub(super) fn mask(pattern: &str, carried: &[String]) -> String {
    carried.iter().fold(mask_by_context(pattern), |pattern, name| mask_name(&pattern, name))
}

/// Masks `name` wherever it is not part of a longer word or of a mask.
fn mask_name(pattern: &str, name: &str) -> String {
    let mut masked = pattern.to_owned();
    let joins = |c: char| c.is_ascii_alphanumeric() || c == '<';
    let lowercase = pattern.to_ascii_lowercase();
    for (start, _) in lowercase.rmatch_indices(name) {
        let end = start + name.len();
        if pattern.get(..start).is_some_and(|before| !before.ends_with(joins))
            && pattern.get(end..).is_some_and(|after| !after.starts_with(joins))
        {
            masked.replace_range(start..end, NAME);
        }
    }
    masked
}

fn mask_by_context(pattern: &str) -> String {
    let lowercase = pattern.to_ascii_lowercase();
    let is_network = NETWORK.iter().any(|part| lowercase.contains(part));
    let has_certificate = lowercase.contains("certificate") || lowercase.contains("cert ");
    let mut masked = String::with_capacity(pattern.len());
    let mut rest = pattern;
    let mut earlier = "";
    let mut label = "";
    while !rest.is_empty() {
        let (word, mut after) = split_word(rest);
        masked.push_str(word.gap);
        let next = split_word(after).0;
        let labelled = labelled_name(earlier, label, word, next).or_else(|| {
            (is_quoted_resource(label, word) || is_unknown_name(earlier, label, word, after)).then_some(NAME)
        });
        let is_holder = has_certificate && is_holder(earlier, label, word, next);
        let mask = labelled.or_else(|| (is_holder || is_host(label, word, is_network)).then_some(HOST));
        match mask {
            Some(mask) => masked.push_str(mask),
            None if is_prefixed_tenant(word.text) => {
                masked.extend(word.text.split_inclusive(['-', '_']).take(1).chain([NAME]))
            }
            None => masked.push_str(word.text),
        }
        if labelled == Some(NAME) || is_holder {
            after = skip_rest_of_name(word, after);
        } else if mask.is_none() && word.has_port {
            masked.push_str(":#");
        }
        if !(is_any(word.text, &["id", "name", "slug", "some"]) && label_kind(label).is_some()) {
            (earlier, label) = (label, mask.unwrap_or(word.text));
        }
        rest = after;
    }
    masked
}

/// Returns `text` without its first letter, digit or mask, if it starts with one.
fn skip_letter(text: &str) -> Option<&str> {
    text.strip_prefix(|c: char| c.is_alphanumeric() && c < '\u{2e80}').or_else(|| {
        [NUMBER, ADDRESS, VALUE, PREFIXED_ID, "*."].iter().find_map(|mask| text.strip_prefix(mask))
    })
}

fn split_word(text: &str) -> (Word<'_>, &str) {
    let mut splits = text.char_indices().filter_map(|(at, _)| text.split_at_checked(at));
    let (gap, start) = splits.find(|(_, rest)| skip_letter(rest).is_some()).unwrap_or((text, ""));
    let mut after = start;
    while let Some(rest) =
        skip_letter(after.strip_prefix('.').unwrap_or(after.trim_start_matches(['-', '_'])))
    {
        after = rest;
    }
    let text = start.strip_suffix(after).unwrap_or(start);
    let after_port = after.strip_prefix(":#");
    (Word { gap, text, has_port: after_port.is_some() }, after_port.unwrap_or(after))
}

/// Skips the further words of a name such as `Acme Trading Ltd`.
fn skip_rest_of_name<'a>(first: Word<'_>, mut rest: &'a str) -> &'a str {
    let is_capitalized =
        |text: &str| text.starts_with(char::is_uppercase) && !is_prose(text) && text != "HTTP";
    while let (next, after) = split_word(rest)
        && matches!(next.gap, " " | " & ")
        && (first.gap.ends_with(QUOTES) || is_capitalized(first.text) && is_capitalized(next.text))
    {
        rest = after;
    }
    rest
}

/// Returns the mask for the name after a label such as `host` or `X-Tenant-Id`, and whether the label is a weak one.
fn label_kind(label: &str) -> Option<(&'static str, bool)> {
    let suffixes = ["id", "Id", "ID", "name", "Name", "slug", "Slug"];
    let stem = suffixes.iter().find_map(|suffix| label.strip_suffix(suffix)).unwrap_or(label);
    let stem = stem.rsplit(['_', '-', '.']).find(|part| !part.is_empty())?;
    [
        (HOST_LABELS, HOST, false),
        (TENANT_LABELS, NAME, false),
        (WEAK_HOST_LABELS, HOST, true),
        (WEAK_TENANT_LABELS, NAME, true),
    ]
    .into_iter()
    .find_map(|(labels, mask, is_weak)| {
        (is_any(stem, labels) || is_any(label, labels)).then_some((mask, is_weak))
    })
}

fn is_prose(word: &str) -> bool {
    [PROSE, VERBS, PREPOSITIONS].iter().any(|list| is_any(word, list))
}

fn has_english_ending(word: &str) -> bool {
    ["ed", "ing", "able", "tion", "ment", "ly"].iter().any(|ending| word.ends_with(ending))
}

/// Tells "tenant acme" from "tenant suspended" and "tenant quota exceeded".
fn labelled_name(earlier: &str, label: &str, word: Word<'_>, next: Word<'_>) -> Option<&'static str> {
    if word.text.is_empty() {
        return None;
    }
    if word.gap == "/" {
        return is_any(label.trim_end_matches('s'), TENANT_LABELS).then_some(NAME);
    }
    let (mask, is_weak) = label_kind(label)?;
    // A customer's number keeps its own mask. If names shared it, the ID of an existing group would select more.
    if is_weak && mask == NAME && word.text.contains(['<', '#']) || is_prose(word.text) {
        return None;
    }
    let ends_clause = next.gap != " ";
    let is_object = is_any(earlier, PREPOSITIONS);
    let is_subject = next.gap.starts_with(':') || is_any(next.text, VERBS);
    let is_plain = !has_english_ending(word.text);
    let is_name = match word.gap.trim_matches(|c| c == ' ' || QUOTES.contains(&c)) {
        "=" => true,
        "" | ":" | "(" if word.gap.ends_with(QUOTES) => {
            ends_clause || !is_weak && !word.gap.starts_with([':', '('])
        }
        ":" | "(" | "[" => !is_weak && ends_clause && is_plain && !word.text.contains(char::is_uppercase),
        "" if is_weak => {
            is_plain && (is_object || next.gap.starts_with(':') || word.text.contains(['-', '.', '#']))
        }
        "" => {
            let is_complete = ends_clause
                || is_prose(next.text)
                || has_english_ending(next.text)
                || next.text.ends_with('s');
            let is_distinct = word.text.contains(|c: char| !c.is_lowercase());
            // A state follows a name, as in "tenant boeing suspended", whereas it is an activity that fails.
            let has_state = !ends_clause
                && (has_english_ending(next.text) && !next.text.ends_with("tion")
                    || is_prose(next.text) && !word.text.ends_with("ed"))
                && !is_any(next.text, &["failed", "failure", "error", "timed", "timeout"]);
            is_object
                || (has_state || is_subject) && !word.text.ends_with("tion")
                || is_plain && (is_complete || is_distinct)
        }
        _ => false,
    };
    is_name.then_some(mask)
}

/// Recognizes `database "acme"` and `vhost '/acme'`, as opposed to the nested error in `database: "timeout"`.
fn is_quoted_resource(label: &str, word: Word<'_>) -> bool {
    let is_quoted = word.gap.strip_prefix([' ', '=']).is_some_and(|gap| gap.starts_with(QUOTES));
    is_quoted && !word.text.is_empty() && is_any(label, RESOURCE_LABELS)
}

/// Recognizes the name in "unknown account acme", "no such bucket: acme" and "realm acme does not exist".
fn is_unknown_name(earlier: &str, label: &str, word: Word<'_>, after: &str) -> bool {
    let is_labelled = is_any(label, RESOURCE_LABELS)
        || matches!(label_kind(label), Some((NAME, _))) && !word.text.contains(['<', '#']);
    if !is_labelled || word.text.is_empty() || is_prose(word.text) || is_any(word.text, ATTRIBUTES) {
        return false;
    }
    let endings = [" not found", " was not found", " does not exist", " doesn't exist"];
    is_any(earlier, &["unknown", "such"]) && matches!(word.gap.trim_end_matches(QUOTES), " " | ": " | " /")
        || matches!(word.gap, " " | " /") && endings.iter().any(|ending| after.starts_with(ending))
}

/// Recognizes `tenant-acme`, as opposed to the error code `tenant_not_found`.
fn is_prefixed_tenant(word: &str) -> bool {
    word.split_once(['-', '_']).is_some_and(|(prefix, name)| {
        prefix == "tenant" && !name.split(['-', '_']).any(|part| is_prose(part) || has_english_ending(part))
    })
}

/// Recognizes whose certificate an error is about: "acme: …", "acme's …", "certificate of acme" or "… for acme".
fn is_holder(earlier: &str, label: &str, word: Word<'_>, next: Word<'_>) -> bool {
    let is_placed = label.is_empty() && next.gap.starts_with([':', ']'])
        || matches!((next.gap, next.text), ("'" | "’", "s"))
        || is_any(label, &["for", "of"]) && is_any(earlier, &["certificate", "cert"])
        || label == "for" && next.gap != " ";
    is_placed && !word.text.is_empty() && !is_prose(word.text) && label_kind(word.text).is_none()
}

fn is_host(label: &str, word: Word<'_>, is_network: bool) -> bool {
    let is_in_url = word.gap.ends_with("://");
    let Some((_, ending)) = word.text.rsplit_once('.') else {
        // A host without a domain or a number, such as `redis`, is a service, and so a part of the cause.
        let is_target = is_in_url || is_network && is_any(label, &["to", "reach", "resolve"]);
        return is_any(word.text, &[ADDRESS, "localhost"]) || is_target && word.text.contains('#');
    };
    let is_country = ending.len() == 2 && ending.bytes().all(|byte| byte.is_ascii_alphabetic());
    // Event types, such as `order.created`, also have dots.
    let could_be_domain = ending.bytes().all(|byte| byte.is_ascii_lowercase()) && !ending.ends_with("ed");
    is_in_url
        || (word.has_port || is_country || is_any(ending, DOMAINS) || is_network && could_be_domain)
            && !is_any(ending, NOT_DOMAINS)
            && !is_any(label, SCHEMA_LABELS)
}
