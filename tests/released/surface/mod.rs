//! Checks the parts of the released API that the generated API listing can't show (see README.md). Except for the
//! tests of constants, these tests pass if they compile.

mod constants;
mod hidden;
mod send_futures;
mod types;

use std::future::Ready;

use einmal::{Context, Failure};

/// A handler that is a plain function.
type HandlerFn = fn(Context) -> Ready<Result<(), Failure>>;

/// The listing records only the names of macros, so this pins how they are invoked.
#[allow(dead_code, unnameable_test_items, reason = "the generated tests only have to compile")]
fn conformance_macros_accept_a_harness() {
    mod store {
        einmal_testkit::conformance!(crate::own::CustomHarness::default());
    }
    mod queue {
        einmal_testkit::queue_conformance!(crate::own::CustomHarness::default());
    }
}
