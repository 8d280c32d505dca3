#!/bin/sh
# Tests a rolling upgrade from the release that `last-release.txt` names.
# It needs EINMAL_KAFKA_BROKERS, and starts its own PostgreSQL server.
# EINMAL_RELEASED_SERVICE names a service that is already built with the release's code.
set -eu
: "${EINMAL_KAFKA_BROKERS:?is not set; cargo xtask services up --only kafka prints it}"
cd "$(dirname "$0")/../.."
read -r _ commit <tests/released/last-release.txt
service=${EINMAL_RELEASED_SERVICE:-$(sh tests/released/build.sh "$commit" released-upgrade tests/released/upgrade)}

export EINMAL_RELEASED_SERVICE="$service" EINMAL_REQUIRE_SERVICES=1
# The packages, features and wrapper are those of `cargo xtask test --services`, so that both share one build.
export RUSTC_WRAPPER="${RUSTC_WRAPPER-$PWD/xtask/rustc.sh}"
cargo test --workspace --exclude=einmal-bench-smoke --features einmal-tests/secure,einmal-tests/clients,einmal-postgres/tls,einmal-cli/kafka,einmal-client-tests/sqlx-0_9 \
    --test released rolling_upgrade:: -- --ignored --nocapture
