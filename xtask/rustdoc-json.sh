#!/usr/bin/env bash
# The rustdoc wrapper of `cargo xtask api`. JSON output is unstable and needs RUSTC_BOOTSTRAP. The variable is set
# here and not for cargo, because build scripts watch it, so most dependencies would be rebuilt.
# This script needs bash: `sh` drops environment variables with a `-` in their names, which cargo sets.
RUSTC_BOOTSTRAP=1 exec rustdoc "$@"
