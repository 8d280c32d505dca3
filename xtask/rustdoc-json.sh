#!/usr/bin/env bash
# How `cargo xtask api` calls rustdoc. JSON output is unstable and needs RUSTC_BOOTSTRAP. It is set here and not for cargo,
# because build scripts watch that variable, and most dependencies would be rebuilt.
# Not `sh`: that drops the variables with a `-` in their names, which cargo sets.
case " $* " in
*" --crate-type bin "*) exit 0 ;;
*" --crate-name "*) [[ " $EINMAL_API_PACKAGES " == *" $CARGO_PKG_NAME "* ]] || exit 0 ;;
esac
RUSTC_BOOTSTRAP=1 exec rustdoc "$@"
