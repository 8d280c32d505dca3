#!/bin/sh
# Tests a mixed deployment and a rollback with a worker of a release, for example:
#   sh tests/released/rollback.sh 35970f8b
# It needs EINMAL_KAFKA_BROKERS, and starts its own PostgreSQL server.
set -eu
commit=${1:?usage: rollback.sh COMMIT}
: "${EINMAL_KAFKA_BROKERS:?is not set; cargo xtask services up --only kafka prints it}"
cd "$(dirname "$0")/../.."

checkout=$PWD/target/released/$commit
# All releases share this directory, so that the dependencies that they have in common are built once.
target=$PWD/target/released/target
mkdir -p "$checkout/tests/released"
git archive "$commit" | tar -x -C "$checkout" --exclude=tests/released
# Releases before 0.1.6 are tested with a plain worker.
case "$commit" in
85aafa9* | af13a74* | 35970f8* | f7a1b07* | 5a74148* | 207d1ee*) program=worker ;;
*) program=service ;;
esac
cp -R "tests/released/$program" "$checkout/tests/released/"
cp "$checkout/Cargo.lock" "$checkout/tests/released/$program/"
cargo build --manifest-path "$checkout/tests/released/$program/Cargo.toml" --target-dir "$target"
# The build of another release overwrites the original.
cp "$target/debug/released-$program" "$checkout/"

export EINMAL_RELEASED_WORKER="$checkout/released-$program" EINMAL_REQUIRE_SERVICES=1
# The packages, features and wrapper are those of `cargo xtask test --services`, so that both share one build.
export RUSTC_WRAPPER="${RUSTC_WRAPPER-$PWD/xtask/rustc.sh}"
cargo test --workspace --exclude=einmal-bench-smoke --features einmal-tests/secure,einmal-tests/clients,einmal-postgres/tls,einmal-cli/kafka,einmal-client-tests/sqlx-0_9 \
    --test app retries::rollback -- --ignored --nocapture
