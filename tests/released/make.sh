#!/bin/sh
# Writes data/<version> with the code of a release, for example:
#   sh tests/released/make.sh 0.3.0 23f5924d
# It starts its own PostgreSQL, MariaDB, Redis, NATS and Mosquitto servers. `cargo xtask setup` installs them.
# It also needs EINMAL_KAFKA_BROKERS.
# EINMAL_RELEASED_MAKE names a generator that is already built with that code.
set -eu
version=${1:?usage: make.sh VERSION COMMIT} commit=${2:?usage: make.sh VERSION COMMIT}
: "${EINMAL_KAFKA_BROKERS:?is not set; cargo xtask services up --only kafka prints it}"
cd "$(dirname "$0")/../.."
export EINMAL_REDIS_SERVER="${EINMAL_REDIS_SERVER:-$PWD/target/redis-server/bin/redis-server}"
make=${EINMAL_RELEASED_MAKE:-$(sh tests/released/build.sh "$commit" released-make tests/released/make/src)}

made=$(mktemp -d)
trap 'rm -r "$made"' EXIT
for store in sled fjall postgres redis steps; do
    mkdir "$made/$store"
    "$make" "$store" "$made/$store"
done
# Exporting opens the database, so it works on a copy.
cp -R "$made/sled/store" "$made/copy"
"$make" export "$made/copy" "$made/sled/export"
# Stores in the original format can't be created, so the release continues those of 0.1.0.
for engine in sled fjall; do
    mkdir "$made/$engine-original"
    tar -C "$made/$engine-original" -xzf "tests/released/data/$engine.tar.gz"
    rm -f "$made/$engine-original/export"
    "$make" "continue-$engine" "$made/$engine-original"
done

data=tests/released/data/$version
mkdir -p "$data"
for store in sled fjall sled-original fjall-original postgres redis steps; do
    # A killed process leaves the operators' socket behind, which can't be archived.
    find "$made/$store" -type s -delete
    tar -C "$made/$store" -czf "$data/$store.tar.gz" .
done
"$make" ids "$data/ids.txt"
"$make" broker-ids "$data/broker-ids.jsonl"
"$make" format-ids "$data/format-ids.jsonl"
"$make" derived-ids "$data/derived-ids.jsonl"
"$make" nested-route "$data/nested-route.json"
"$make" kafka-metadata "$EINMAL_KAFKA_BROKERS" "$data/kafka-metadata.txt"
