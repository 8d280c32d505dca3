//! What each parameter of an address means here.

use einmal::InvalidSetting;

use super::{Parameters, not_an_address, invalid_address};

/// Those that the client reads.
const CLIENT_PARAMETERS: &str = "application_name channel_binding connect_timeout dbname host hostaddr keepalives \
    keepalives_idle keepalives_interval keepalives_retries load_balance_hosts options password port sslnegotiation \
    tcp_user_timeout user";

/// Those that tune another client or its pool, or say what is always so here.
const IGNORED: &str = "charset client_encoding connection_limit encoding fallback_application_name keepalives_count pool \
    pool_max_conns pool_min_conns pool_timeout prepareThreshold reWriteBatchedInserts serverVersion socket_timeout \
    sslcompression statement_cache_size target_session_attrs targetServerType uselibpqcompat workaround";

/// What the client does not read.
#[derive(Default)]
pub(super) struct ExtraOptions {
    pub(super) encrypted: Option<bool>,
    pub(super) skip_hostname_check: bool,
    pub(super) root: Option<String>,
    pub(super) certificate: Option<String>,
    pub(super) key: Option<String>,
    pub(super) pooler: bool,
    pub(super) search_path: Option<String>,
}

impl ExtraOptions {
    /// With the parameters that are left for the client.
    pub(super) fn extract(parameters: Parameters) -> Result<(Self, Parameters), InvalidSetting> {
        let (mut extra, mut remaining, mut previous) = (Self::default(), Vec::new(), String::new());
        for (name, value) in parameters {
            let is_in = |list: &str| list.split(' ').any(|known| known == name);
            match (name.as_str(), value.to_ascii_lowercase().as_str()) {
                _ if is_in(CLIENT_PARAMETERS) => remaining.push((name.clone(), value)),
                _ if is_in(IGNORED) => {}
                ("ApplicationName", _) => remaining.push(("application_name".to_owned(), value)),
                ("sslmode" | "ssl", "allow" | "prefer") => extra.encrypted = None,
                ("sslmode" | "ssl", "disable" | "false" | "0") => extra.encrypted = Some(false),
                ("sslmode" | "ssl", mode @ ("require" | "verify-ca" | "verify-full" | "true" | "1")) => {
                    (extra.encrypted, extra.skip_hostname_check) = (Some(true), mode == "verify-ca");
                }
                ("sslmode" | "ssl", _) => {
                    return Err(invalid_address(
                        "must have disable, require, verify-ca or verify-full as its `sslmode`: a certificate is always \
                         checked, so name a private root by `sslrootcert`",
                    ));
                }
                ("sslrootcert", _) => extra.root = Some(value),
                ("sslcert", _) => extra.certificate = Some(value),
                ("sslkey", _) => extra.key = Some(value),
                ("sslaccept", "strict") | ("sslsni", "1") | ("gssencmode", "disable" | "prefer") => {}
                ("pgbouncer", on) => extra.pooler |= !matches!(on, "false" | "0"),
                ("supa", kind) => extra.pooler |= kind.contains("pooler"),
                ("schema" | "currentSchema" | "search_path", "public") => {}
                // Prisma's is one name, as it is written.
                ("schema", _) => extra.search_path = Some(format!("\"{}\"", value.replace('"', "\"\""))),
                ("currentSchema" | "search_path", _) => extra.search_path = Some(value),
                _ if previous == "password" => {
                    return Err(invalid_address(
                        "has something behind `password` that is no supported parameter: take it out, or set the password \
                         beside the address",
                    ));
                }
                _ if !name.chars().all(|c| c.is_ascii_alphanumeric() || "_-".contains(c)) => {
                    return Err(not_an_address());
                }
                _ => {
                    return Err(invalid_address(format!(
                        "has the parameter `{name}`, which is not supported: take it out"
                    )));
                }
            }
            previous = name;
        }
        Ok((extra, remaining))
    }
}
