//! Masks the credentials, query values and tokens in the paths of the URLs in an error. HTTP clients quote their URLs in their errors.
//!
//! The mask is a word, and the names of parameters remain, so that a masked error keeps its group.

const MASK: &str = "REDACTED";
const MAX_USER_NAME: usize = 20;
/// A path segment of this length may be a token, as in the webhooks of Slack.
const MIN_TOKEN_LEN: usize = 20;
const PATH_FIELD: &str = "path: \"";

pub(crate) fn without_secrets(text: String) -> String {
    let text = without_url_fields(text);
    if !text.contains(['?', '@']) && !text.contains("://") {
        return text;
    }
    let mut masked = String::with_capacity(text.len());
    let mut follows_query = false;
    for word in text.split_inclusive(char::is_whitespace) {
        let word = without_path_tokens(&without_queries(&without_credentials(word)));
        follows_query |= word.contains('?') && word.contains(MASK);
        masked.push_str(&if follows_query { without_later_parameters(&word) } else { word });
    }
    masked
}

/// The `Debug` form of a `Url`, which a panic in `unwrap` shows, has the parts of the URL as fields.
fn without_url_fields(mut text: String) -> String {
    for field in ["username: \"", "password: Some(\"", "query: Some(\"", PATH_FIELD] {
        // Other types have a field `path` too.
        if !text.contains(field) || (field == PATH_FIELD && !text.contains("scheme: \"http")) {
            continue;
        }
        let mut parts = text.split_inclusive(field);
        let mut masked = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let value = part.split('"').next().unwrap_or_default();
            if field == PATH_FIELD {
                masked.push_str(&mask_path(value));
            } else if !value.is_empty() {
                masked.push_str(MASK);
            }
            masked.push_str(part.get(value.len()..).unwrap_or_default());
        }
        text = masked;
    }
    text
}

/// A query that is not encoded continues after a space or a quote in one of its values.
fn without_later_parameters(word: &str) -> String {
    let mut parts = word.split_inclusive('&');
    let mut masked = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let parameter = query_at_start(part.trim_end_matches('&'));
        masked.push_str(&if parameter.contains('=') {
            mask_parameter(parameter)
        } else {
            parameter.to_owned()
        });
        masked.push_str(part.get(parameter.len()..).unwrap_or_default());
    }
    masked
}

/// Returns the start of `text` that belongs to a query, without the punctuation of the sentence around it.
fn query_at_start(text: &str) -> &str {
    let query = text.split(|c: char| c.is_whitespace() || c == '"').next().unwrap_or_default();
    query.trim_end_matches([':', ',', ';', '.', '`', '\\', '>', ')', '\''])
}

/// Returns the credentials at the start of `address`, which has no scheme.
fn credentials(address: &str) -> Option<&str> {
    let address = address.split(['?', '"']).next().unwrap_or_default();
    let authority = address.split('/').next().unwrap_or_default();
    // A colon that no port follows begins a password, which can have a slash that is not encoded.
    let has_cut_password = !authority.contains(['@', '['])
        && authority.split_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_err());
    let candidate = if has_cut_password { address } else { authority };
    candidate.rsplit_once('@').map(|(credentials, _)| credentials)
}

fn without_credentials(word: &str) -> String {
    let mut parts = word.split_inclusive("://");
    let mut masked = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let Some(credentials) = credentials(part) else {
            masked.push_str(part);
            continue;
        };
        masked.push_str(&mask_credentials(credentials));
        masked.push_str(part.get(credentials.len()..).unwrap_or_default());
    }
    masked
}

/// Some APIs take their key as the user name, so only a name that is a short word remains.
fn mask_credentials(credentials: &str) -> String {
    let is_name = |user: &str| {
        user.len() <= MAX_USER_NAME && user.chars().all(|c| c.is_alphabetic() || matches!(c, '_' | '-'))
    };
    match credentials.split_once(':') {
        // Errors show this as the format of an address.
        Some(("user", "password")) => credentials.to_owned(),
        Some((user, password)) if is_name(user) && !password.is_empty() => format!("{user}:{MASK}"),
        _ => MASK.to_owned(),
    }
}

/// Leaves out other schemes, whose paths name databases and virtual hosts.
fn without_path_tokens(word: &str) -> String {
    let mut parts = word.split_inclusive("://");
    let mut masked = parts.next().unwrap_or_default().to_owned();
    // The mask can replace the scheme at the end of a part.
    for (previous, part) in word.split_inclusive("://").zip(parts) {
        let is_http = ["http://", "https://"].iter().any(|scheme| previous.ends_with(scheme));
        let address = query_at_start(part.split(['?', '#']).next().unwrap_or_default());
        match address.split_once('/').filter(|_| is_http) {
            Some((host, path)) => masked.push_str(&format!("{host}/{}", mask_path(path))),
            None => masked.push_str(address),
        }
        masked.push_str(part.get(address.len()..).unwrap_or_default());
    }
    masked
}

fn mask_path(path: &str) -> String {
    let is_token = |segment: &str| segment.len() >= MIN_TOKEN_LEN;
    Vec::from_iter(path.split('/').map(|segment| if is_token(segment) { MASK } else { segment })).join("/")
}

fn without_queries(word: &str) -> String {
    let mut masked = String::new();
    let mut rest = word;
    while let Some((before, after)) = rest.split_once('?') {
        masked.push_str(before);
        masked.push('?');
        rest = after;
        // Without a path or a scheme, this is a question, or advice such as "add `?sslmode=require`".
        if masked.contains('/') {
            let query = query_at_start(after);
            masked.push_str(&query.split('&').map(mask_parameter).collect::<Vec<_>>().join("&"));
            rest = after.get(query.len()..).unwrap_or_default();
        }
    }
    masked + rest
}

fn mask_parameter(parameter: &str) -> String {
    match parameter.split_once('=') {
        Some((name, _)) => format!("{name}={MASK}"),
        None if parameter.is_empty() => String::new(),
        None => MASK.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_and_query_values_are_masked() {
        for (text, expected) in [
            ("url (https://a.test/v1?key=hush&to=ada): 500", "url (https://a.test/v1?key=*&to=*): 500"),
            ("(https://a.test/v1?q=Acme(UK)&key=hush).", "(https://a.test/v1?q=*&key=*)."),
            ("GET /v1/mail?key=hu=sh, twice", "GET /v1/mail?key=*, twice"),
            (
                r#"{"url":"https://a.test?hush","next":"/b?c=hush"}"#,
                r#"{"url":"https://a.test?*","next":"/b?c=*"}"#,
            ),
            ("https://a.test/?next=https://ada:hush@b.test/?c=hush", "https://a.test/?next=*"),
            ("postgres://ada:hu@sh@db/shop\nfailed", "postgres://ada:*@db/shop\nfailed"),
            ("postgres://ada:hu/sh@db/shop", "postgres://ada:*@db/shop"),
            ("https://a.test/?to=a b&key=hush failed", "https://a.test/?to=* b&key=* failed"),
            (r#"https://a.test/?q="a"&key=hush&b"#, r#"https://a.test/?q=*"a"&key=*&b"#),
            (
                r#"Url { username: "", password: Some("hush"), path: "/", query: Some("key=hush") }"#,
                r#"Url { username: "", password: Some("*"), path: "/", query: Some("*") }"#,
            ),
            (
                "url (https://hooks.a.test/services/T01/B02/hushhushhushhushhush7): 500",
                "url (https://hooks.a.test/services/T01/B02/*): 500",
            ),
            (
                "http://a.test/hushhushhushhushhush7/,http://b.test/hushhushhushhushhush8",
                "http://a.test/*/,http://b.test/*",
            ),
            ("https://a.test/hook/hushHushhushHushhush: 500", "https://a.test/hook/*: 500"),
            ("http://a.test/bot123456:hush-hush-hush/send?to=ada", "http://a.test/*/send?to=*"),
            (
                r#"Url { scheme: "https", path: "/in/hushhushhushhushhush7", query: None }"#,
                r#"Url { scheme: "https", path: "/in/*", query: None }"#,
            ),
            ("redis://:hush@a,redis://:hush@b", "redis://:*@a,redis://:*@b"),
            (
                "https://hush@a.test https://sk_live:@a.test https://k3y:X@a",
                "https://*@a.test https://*@a.test https://*@a",
            ),
        ] {
            let masked = without_secrets(text.to_owned());
            assert_eq!(masked, expected.replace('*', MASK));
            assert_eq!(without_secrets(masked.clone()), masked);
        }
    }

    #[test]
    fn other_text_is_unchanged() {
        for text in [
            "is ada@example.com known? Add `?sslmode=require`",
            "https://a.test/users/ada@example.com and/or? ä?ö",
            "http://a.test:8080/ada@example.com, http://[::1]:80/ada@example.com",
            "https://a-host-with-a-long-name-1.test/v1/a-shorter-segment/1234567890123456789",
            r#"postgres://db/a_database_of_the_year_2027 at File { path: "/a_folder_of_the_year_2027" }"#,
            "SELECT * FROM t WHERE a=? AND b=?",
            "must be like amqp://user:password@host/vhost",
        ] {
            assert_eq!(without_secrets(text.to_owned()), text);
        }
    }
}
