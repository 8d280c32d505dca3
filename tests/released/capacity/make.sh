#!/bin/sh
# Writes the archives in this directory: nearly full stores of 0.1.2, and the same stores after 0.1.3 has opened them.
# `testkit/tests/stores/released_capacity.rs` checks that they still take as much work as they did with 0.1.2.
set -eu
cd "$(dirname "$0")/../../.."
here=tests/released/capacity
made=$(mktemp -d)
trap 'rm -r "$made"' EXIT

for release in 0.1.2:35970f8b 0.1.3:f7a1b071; do
    version=${release%:*} commit=${release#*:}
    checkout=target/released/$commit
    mkdir -p "$checkout/core/examples/capacity"
    git archive "$commit" | tar -x -C "$checkout"
    cp "$here"/*.rs "$checkout/core/examples/capacity"
    # These releases export `StoreErrorKind` only from the crate's root.
    sed 's/store::{DedupStoreExt, /{DedupStoreExt, /' "$here/workload.rs" >"$checkout/core/examples/capacity/workload.rs"
    cargo run --manifest-path "$checkout/core/Cargo.toml" --features fjall --example capacity -- "$made"
    for engine in sled fjall; do
        tar -C "$made/$engine" --sparse -czf "$here/$engine-$version.tar.gz" .
    done
done
