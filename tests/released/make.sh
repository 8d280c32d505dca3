#!/bin/sh
# Writes data/<version> with the code of a release, for example:
#   sh tests/released/make.sh 0.1.2 35970f8b
# It starts its own PostgreSQL, Redis and NATS servers. `cargo xtask setup` installs them.
set -eu
version=${1:?usage: make.sh VERSION COMMIT} commit=${2:?usage: make.sh VERSION COMMIT}
cd "$(dirname "$0")/../.."
export EINMAL_REDIS_SERVER="${EINMAL_REDIS_SERVER:-$PWD/target/redis-server/bin/redis-server}"

# Today's generator is built inside the release's sources, with the release's dependencies.
checkout=$PWD/target/released/$commit
mkdir -p "$checkout"
git archive "$commit" | tar -x -C "$checkout" --exclude=tests/released
mkdir -p "$checkout/tests/released"
cp -R tests/released/make "$checkout/tests/released/"
cp "$checkout/Cargo.lock" "$checkout/tests/released/make/"
cargo build --manifest-path "$checkout/tests/released/make/Cargo.toml" --target-dir "$checkout/target"
make=$checkout/target/debug/make-released-data

made=$(mktemp -d)
trap 'rm -r "$made"' EXIT
for store in sled fjall postgres redis; do
    mkdir "$made/$store"
    "$make" "$store" "$made/$store"
done
# Exporting opens the database, so it works on a copy.
cp -R "$made/sled/store" "$made/copy"
"$make" export "$made/copy" "$made/sled/export"

data=tests/released/data/$version
mkdir -p "$data"
for store in sled fjall postgres redis; do
    # A killed process leaves the operators' socket behind, which can't be archived.
    find "$made/$store" -type s -delete
    tar -C "$made/$store" -czf "$data/$store.tar.gz" .
done
"$make" ids "$data/ids.txt"
"$make" broker-ids "$data/broker-ids.jsonl"
