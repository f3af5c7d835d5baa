# shellcheck shell=bash disable=SC2034
# Shared by the scripts of a release, which CONTRIBUTING.md describes. They run in the repository's root.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

version=$(sed --quiet 's/^version = "\(.*\)"$/\1/p' Cargo.toml)
# The targets of the Dockerfile.
images=(slimfaas slimfaas-agent slimfaas-kafka slimfaas-example)
charts=(slimfaas slimfaas-agent)

# The inputs of package.sh: OCI archives named IMAGE.ARCHITECTURE.tar, and the archives of the client.
builds=target/artifacts/builds
# Its outputs: an OCI layout of each image with all architectures, and the files to download.
layouts=target/artifacts/release/images
files=target/artifacts/release/files
