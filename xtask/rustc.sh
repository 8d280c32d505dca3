#!/usr/bin/env bash
# How `cargo xtask test` calls rustc. Cargo has one opt-level for a whole package, but only the code that tests keep busy
# is worth optimising: their own takes minutes to optimise, and seconds to run.
# Not `sh`: that drops the variables with a `-` in their names, which cargo sets.
shopt -s extglob
case " $* " in
*" --test "*) ;;
*" --crate-name "@(einmal_kafka|einmal_postgres|rdkafka|kill_worker|shared_worker)" "*)
    exec "$@" -C opt-level=2 -C debug-assertions=on
    ;;
*" --crate-type bin "*) ;;
*) exec "$@" ;;
esac
exec "$@" -C opt-level=0
