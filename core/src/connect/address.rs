//! For adapters: what may be said of a server's address. Each client reads its addresses itself.

use crate::error::InvalidSetting;

/// All of an address that is ever printed.
#[must_use]
pub fn shown<H: AsRef<str>>(scheme: &str, hosts: impl IntoIterator<Item = (H, u16)>, path: &str) -> String {
    let authority = |(host, port): (H, u16)| match host.as_ref() {
        host if host.contains(':') => format!("[{host}]:{port}"),
        host => format!("{host}:{port}"),
    };
    format!("{scheme}://{}/{path}", hosts.into_iter().map(authority).collect::<Vec<_>>().join(","))
}

/// Whether a URL's path goes on as `@host:port` or `@host/`. Then it began at a slash in the password.
#[must_use]
pub fn has_host(path: &str) -> bool {
    path.split_once('@').is_some_and(|(_, rest)| rest.contains([':', '/']))
}

/// The refusal of a URL whose password has a character that ends it.
#[must_use]
pub fn unescaped() -> InvalidSetting {
    let problem = "has an `@` where none can be: in user and password write `/` as %2F, `@` as %40, `?` as %3F and `#` \
                   as %23, or set the password beside the address";
    InvalidSetting::new("address", problem)
}

/// Looks at the name of a host, a user, a database or a virtual host. Servers repeat these in their errors.
///
/// # Errors
/// When a parameter has slipped into it, behind a wrong separator. That can be the password.
pub fn check_name(name: &str) -> Result<(), InvalidSetting> {
    let name = name.to_ascii_lowercase().replace(' ', "");
    if ["password=", "passwd=", "pass=", "pwd=", "sslmode="].iter().any(|parameter| name.contains(parameter))
    {
        let problem =
            "has a parameter within a name: parameters follow `?` and `&` in a URL, and a space elsewhere";
        return Err(InvalidSetting::new("address", problem));
    }
    Ok(())
}

/// Looks at how an address begins.
///
/// # Errors
/// When a command or a variable's name was pasted with it, before `scheme`.
pub fn check_start(text: &str, scheme: &str) -> Result<(), InvalidSetting> {
    let before = text.split_once("://").and_then(|(before, _)| before.rsplit_once(['=', ' ', '\'', '"']));
    if before.is_some_and(|(_, last)| last.starts_with(scheme)) {
        let problem = format!("has a command or a variable's name before `{scheme}`: take that out");
        return Err(InvalidSetting::new("address", problem));
    }
    Ok(())
}

/// The text of the file that a parameter of an address names.
///
/// # Errors
/// When it can't be read.
pub fn file(parameter: &str, path: &str) -> Result<String, InvalidSetting> {
    // Not its value: people paste the key itself there.
    let unreadable = |error| format!("names a file by `{parameter}` that can't be read as PEM text: {error}");
    std::fs::read_to_string(path).map_err(|error| InvalidSetting::new("address", unreadable(error)))
}
