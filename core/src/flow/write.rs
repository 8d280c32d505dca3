//! Step 4: stores outcomes, in the handler's transaction or together with other finished outcomes.

pub(crate) mod background;
pub(super) mod commit;
pub(crate) mod writer;
