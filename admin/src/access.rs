//! Who is there, and what they may do.

/// What somebody may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Role {
    /// Look, and change nothing.
    ReadOnly,
    /// Look, and press every button.
    Operate,
}

/// Who sends a request. [Your middleware](crate::Admin::behind_middleware) puts it into the request's extensions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Access {
    /// Their name in the audit log.
    pub who: String,
    /// What they may do.
    pub role: Role,
    /// Whether they may see payloads and the values of headers, and filter by those values.
    pub payloads: bool,
}
