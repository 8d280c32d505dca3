//! The identity and permissions of an authenticated user.

/// What a user is allowed to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Role {
    /// May view pages, but not change anything.
    ReadOnly,
    /// May view pages and perform every action.
    Operate,
}

/// The authenticated user of a request. [Your middleware](crate::Admin::behind_middleware) inserts this into the
/// request's extensions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Access {
    /// The user's name in the audit log.
    #[doc(alias = "user")]
    pub who: String,
    /// The user's role.
    pub role: Role,
    /// Whether the user may view payloads and header values, and filter by header values.
    pub payloads: bool,
}
