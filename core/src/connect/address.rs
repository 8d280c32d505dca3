//! Helpers for adapters to validate and display server addresses without leaking credentials. Each client parses its
//! own addresses.

use crate::error::InvalidSetting;

/// Formats the only parts of an address that may be printed: scheme, hosts, ports and path.
#[must_use]
pub fn shown<H: AsRef<str>>(scheme: &str, hosts: impl IntoIterator<Item = (H, u16)>, path: &str) -> String {
    let authority = |(host, port): (H, u16)| match host.as_ref() {
        host if host.contains(':') => format!("[{host}]:{port}"),
        host => format!("{host}:{port}"),
    };
    format!("{scheme}://{}/{path}", hosts.into_iter().map(authority).collect::<Vec<_>>().join(","))
}

/// Returns whether a URL's path contains `@host:port` or `@host/`. This means that an unescaped slash in the password
/// was parsed as the start of the path.
#[must_use]
pub fn has_host(path: &str) -> bool {
    path.split_once('@').is_some_and(|(_, rest)| rest.contains([':', '/']))
}

/// Returns the error for a URL whose password contains an unescaped delimiter.
#[must_use]
pub fn unescaped() -> InvalidSetting {
    let problem = "has an unexpected `@`: in the user name and password, write `/` as %2F, `@` as %40, `?` as %3F and \
                   `#` as %23, or set the password separately from the address";
    InvalidSetting::new("address", problem)
}

/// Validates the name of a host, user, database or virtual host. Servers include these names in their error messages.
///
/// # Errors
/// Fails if a wrong separator has made a parameter part of the name. That parameter could be the password.
pub fn check_name(name: &str) -> Result<(), InvalidSetting> {
    let name = name.to_ascii_lowercase().replace(' ', "");
    if ["password=", "passwd=", "pass=", "pwd=", "sslmode="].iter().any(|parameter| name.contains(parameter))
    {
        let problem = "has a parameter within a name: separate parameters with `?` and `&` in a URL, and with spaces otherwise";
        return Err(InvalidSetting::new("address", problem));
    }
    Ok(())
}

/// Checks that no other text precedes the URL scheme of an address.
///
/// # Errors
/// Fails if a command or a variable name was pasted in front of `scheme`.
pub fn check_start(text: &str, scheme: &str) -> Result<(), InvalidSetting> {
    let before = text.split_once("://").and_then(|(before, _)| before.rsplit_once(['=', ' ', '\'', '"']));
    if before.is_some_and(|(_, last)| last.starts_with(scheme)) {
        let problem = format!("has a command or a variable's name before `{scheme}`: remove it");
        return Err(InvalidSetting::new("address", problem));
    }
    Ok(())
}

/// Reads the file that a parameter of an address refers to.
///
/// # Errors
/// Fails if the file cannot be read as text.
pub fn file(parameter: &str, path: &str) -> Result<String, InvalidSetting> {
    // The error omits the path, because users sometimes paste the key itself in its place.
    let unreadable = |error| format!("has a `{parameter}` file that can't be read as PEM text: {error}");
    std::fs::read_to_string(path).map_err(|error| InvalidSetting::new("address", unreadable(error)))
}
