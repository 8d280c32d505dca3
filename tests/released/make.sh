#!/bin/sh
# Writes data/<version> with the code of a release, for example:
#   sh tests/released/make.sh 0.1.4 5a741482
# It starts its own PostgreSQL, MariaDB, Redis, NATS and Mosquitto servers. `cargo xtask setup` installs them.
set -eu
version=${1:?usage: make.sh VERSION COMMIT} commit=${2:?usage: make.sh VERSION COMMIT}
cd "$(dirname "$0")/../.."
export EINMAL_REDIS_SERVER="${EINMAL_REDIS_SERVER:-$PWD/target/redis-server/bin/redis-server}"

# Today's generator is built as an example of the release's `einmal-tests`, which has all of its dependencies.
checkout=$PWD/target/released/$commit
mkdir -p "$checkout/tests/examples/make-released-data"
git archive "$commit" | tar -x -C "$checkout"
cp tests/released/make/src/* "$checkout/tests/examples/make-released-data/"
# A wrapper gives the workspace's crates other hashes. In a shared CARGO_TARGET_DIR, the unpublished crates would
# otherwise be confused with today's, which have the same version.
RUSTC_WORKSPACE_WRAPPER=$(command -v env) cargo build --manifest-path "$checkout/Cargo.toml" --workspace --example make-released-data \
    --features einmal-tests/secure,einmal-tests/clients,einmal-postgres/tls,einmal-cli/kafka,einmal-client-tests/sqlx-0_9
make=${CARGO_TARGET_DIR:-$checkout/target}/debug/examples/make-released-data

made=$(mktemp -d)
trap 'rm -r "$made"' EXIT
for store in sled fjall postgres redis steps; do
    mkdir "$made/$store"
    "$make" "$store" "$made/$store"
done
# Exporting opens the database, so it works on a copy.
cp -R "$made/sled/store" "$made/copy"
"$make" export "$made/copy" "$made/sled/export"

data=tests/released/data/$version
mkdir -p "$data"
for store in sled fjall postgres redis steps; do
    # A killed process leaves the operators' socket behind, which can't be archived.
    find "$made/$store" -type s -delete
    tar -C "$made/$store" -czf "$data/$store.tar.gz" .
done
"$make" ids "$data/ids.txt"
"$make" broker-ids "$data/broker-ids.jsonl"
"$make" format-ids "$data/format-ids.jsonl"
"$make" derived-ids "$data/derived-ids.jsonl"
"$make" nested-route "$data/nested-route.json"
