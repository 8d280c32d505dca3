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
///
/// ```
/// use axum::extract::Request;
/// use einmal_admin::{Access, Role};
///
/// fn grant(request: &mut Request, user: String, is_on_call: bool) {
///     let role = if is_on_call { Role::Operate } else { Role::ReadOnly };
///     request.extensions_mut().insert(Access { who: user, role, payloads: false });
/// }
/// ```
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
