#!/usr/bin/env bash
# A wrapper of rustc for Cargo. It compiles a crate with clippy, and then checks its documentation against the same
# dependencies. `cargo doc` would compile all of those a second time.
set -euo pipefail

clippy-driver "$@" --deny warnings

# Cargo also calls the wrapper to query the compiler. Only integration tests and benchmarks have a temporary directory.
if [[ -z ${CARGO_CRATE_NAME:-} || -n ${CARGO_TARGET_TMPDIR:-} ]]; then
    exit 0
fi

# The first argument is rustc. rustdoc takes the others, except those about the generated code.
shift
arguments=()
while (($# > 0)); do
    case $1 in
        --test) exit 0 ;;
        --out-dir | -C) shift ;;
        --emit=* | --json=*) ;;
        *) arguments+=("$1") ;;
    esac
    shift
done

pages=$(mktemp --directory)
trap 'rm -rf "$pages"' EXIT
rustdoc "${arguments[@]}" --document-private-items --deny warnings --out-dir "$pages"
