#!/bin/sh
# Builds the program in a folder with the code of a release, and prints the path of the executable. It runs in the
# repository's root.
set -eu
commit=${1:?usage: build.sh COMMIT NAME FOLDER} name=${2:?} folder=${3:?}
target=${CARGO_TARGET_DIR:-$PWD/target}
checkout=$PWD/target/released/$commit

# The program becomes an example of the release's `einmal-tests`, which has all of its dependencies.
mkdir -p "$checkout/tests/examples/$name"
git archive "$commit" | tar -x -C "$checkout"
cp "$folder"/*.rs "$checkout/tests/examples/$name/"
# The dependencies are shared with the tests' build. The wrapper's path gives the release's own crates other hashes.
# Cargo would otherwise confuse the unpublished ones with today's, which have the same version.
ln -sf "$(command -v env)" "$checkout/env"
RUSTC_WORKSPACE_WRAPPER=$checkout/env cargo build --manifest-path "$checkout/Cargo.toml" --target-dir "$target" --locked \
    --workspace --exclude=einmal-bench-smoke --example "$name" \
    --features einmal-tests/secure,einmal-tests/clients,einmal-postgres/tls,einmal-cli/kafka,einmal-client-tests/sqlx-0_9
echo "$target/debug/examples/$name"
