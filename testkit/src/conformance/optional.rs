//! Generates the suites' tests, and leaves out the cases that need a feature which the store or its harness lacks.
//!
//! A running test can only pass or fail, so the missing features are declared to the macro. The generated tests check
//! that declaration in both directions.

use std::cell::Cell;

use futures_util::future::LocalBoxFuture;

tokio::task_local! {
    static APPLIES: Cell<bool>;
}

/// Records that the running case ends before its check, because an optional feature is missing.
pub(super) fn not_applicable() {
    // A case can also be called directly, outside of `applies`.
    let _ = APPLIES.try_with(|applies| applies.set(false));
}

/// Runs a case, and returns whether it found all the features that it needs.
#[doc(hidden)]
pub async fn applies(case: std::pin::Pin<Box<dyn Future<Output = ()> + '_>>) -> bool {
    let run = async {
        case.await;
        APPLIES.with(Cell::get)
    };
    APPLIES.scope(Cell::new(true), run).await
}

/// Runs the case `name`, and panics unless it applies exactly if that is `expected`.
pub async fn expect_applies(case: LocalBoxFuture<'_, ()>, expected: bool, name: &str, needs: &str) {
    let problem = if expected {
        "does not apply: add what is missing to `without`"
    } else {
        "applies: remove what it needs from `without`"
    };
    assert!(applies(case).await == expected, "{name} {problem} (it needs: {needs})");
}

/// Generates the tests for a list of cases. A case is followed by the features that it needs, in brackets.
#[doc(hidden)]
#[macro_export]
macro_rules! __conformance_tests {
    ([$harness:expr] $($cases:tt)*) => {
        $crate::__conformance_tests! { [$harness; store] $($cases)* }
    };
    ([$harness:expr; $suite:ident] $($group:ident::$case:ident $([$($need:ident)+])?,)*) => {$(
        #[test]
        fn $case() {
            $crate::conformance::block_on(async {
                let harness = $harness;
                let harness = $crate::__private::ErasedHarness::new(::std::sync::Arc::new(harness));
                harness.run($crate::__conformance_tests!(@erased $suite $group $case)).await;
            });
        }
    )*};
    ([$harness:expr; $suite:ident $check:ident $without:tt] $($group:ident::$case:ident $([$($need:ident)+])?,)*) => {
        // The tests share one copy of the harness expression. Several suites can be in one module, so that function
        // belongs to a type with the suite's only unique name.
        #[cfg(test)]
        #[allow(non_camel_case_types)]
        enum $check {}

        #[cfg(test)]
        impl $check {
            fn run(case: $crate::__private::ErasedCase, applies: bool, name: &str, needs: &str) {
                $crate::conformance::block_on(async {
                    let harness = $harness;
                    let harness = $crate::__private::ErasedHarness::new(::std::sync::Arc::new(harness));
                    $crate::__private::expect_applies(harness.run(case), applies, name, needs).await;
                });
            }
        }

        $($crate::__conformance_unless! { $without [$($($need)+)?]
            #[test]
            fn $case() {
                $crate::__conformance_tests!(@expect true, $check $suite $group $case, $($($need)+)?);
            }
        })*
        $crate::__conformance_tests! { @check $check $without is_missing {$($(
            if $(is_missing(stringify!($need)))||+ {
                $crate::__conformance_tests!(@expect false, $check $suite $group $case, $($need)+);
            }
        )?)*} }
    };
    (@erased $suite:ident $group:ident $case:ident) => {
        |harness| ::std::boxed::Box::pin($crate::__conformance_tests!(@case $suite $group $case)(harness))
    };
    (@case store $group:ident $case:ident) => { $crate::conformance::$group::$case };
    (@case queue $group:ident $case:ident) => { $crate::conformance::queue::$group::$case };
    (@check $check:ident [] $($unused:tt)*) => {};
    (@check $check:ident [$($missing:ident)+] $is_missing:ident $body:block) => {
        #[test]
        fn $check() {
            let $is_missing = |need: &str| [$(stringify!($missing)),+].contains(&need);
            $body
        }
    };
    (@expect $applies:expr, $check:ident $suite:ident $group:ident $case:ident, $($need:ident)*) => {
        $check::run(
            $crate::__conformance_tests!(@erased $suite $group $case),
            $applies,
            stringify!($case),
            stringify!($($need),*),
        )
    };
}

/// Expands to the item unless the two lists, of missing and of needed features, have a feature in common.
#[doc(hidden)]
#[macro_export]
macro_rules! __conformance_unless {
    ($without:tt [] $item:item) => { $item };
    ([] $needs:tt $item:item) => { $item };
    // A macro can compare identifiers only with literal ones.
    ([durability $($rest:ident)*] [durability] $item:item) => {};
    ([sharing $($rest:ident)*] [sharing] $item:item) => {};
    ([key_counts $($rest:ident)*] [key_counts] $item:item) => {};
    ([listing $($rest:ident)*] [listing] $item:item) => {};
    ([step_wall $($rest:ident)*] [step_wall] $item:item) => {};
    ([hold_sync $($rest:ident)*] [hold_sync] $item:item) => {};
    ([damage $($rest:ident)*] [damage] $item:item) => {};
    ([$other:ident $($rest:ident)*] [$need:ident] $item:item) => {
        $crate::__conformance_unless! { [$($rest)*] [$need] $item }
    };
    ($without:tt [$need:ident $($more:ident)+] $item:item) => {
        $crate::__conformance_unless! { $without [$need] $crate::__conformance_unless! { $without [$($more)+] $item } }
    };
}
