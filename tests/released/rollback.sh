#!/bin/sh
# Tests a mixed deployment and a rollback with a worker of a release, for example:
#   sh tests/released/rollback.sh 35970f8b
# It needs EINMAL_KAFKA_BROKERS, and starts its own PostgreSQL server.
set -eu
commit=${1:?usage: rollback.sh COMMIT}
cd "$(dirname "$0")/../.."

checkout=$PWD/target/released/$commit
mkdir -p "$checkout/tests/released"
git archive "$commit" | tar -x -C "$checkout" --exclude=tests/released
cp -R tests/released/worker "$checkout/tests/released/"
cp "$checkout/Cargo.lock" "$checkout/tests/released/worker/"
cargo build --manifest-path "$checkout/tests/released/worker/Cargo.toml" --target-dir "$checkout/target"

export EINMAL_RELEASED_WORKER="$checkout/target/debug/released-worker" EINMAL_REQUIRE_SERVICES=1
cargo test -p einmal-tests --test app retries::rollback -- --ignored --nocapture
