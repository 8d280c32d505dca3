#!/usr/bin/env bash
# The rustc wrapper of `cargo xtask test`. Cargo has one opt-level per package, but only the code that the tests keep
# busy is worth optimising. The test code itself takes minutes to optimise and seconds to run.
# This script needs bash: `sh` drops environment variables with a `-` in their names, which cargo sets.
shopt -s extglob
case " $* " in
*" --test "*) ;;
*" --crate-name einmal "*" --crate-type lib "* | \
    *" --crate-name "@(einmal_kafka|rdkafka|kill_worker|shared_worker)" "*)
    exec "$@" -C opt-level=2 -C debug-assertions=on
    ;;
*" --crate-type bin "*) ;;
*) exec "$@" ;;
esac
exec "$@" -C opt-level=0
