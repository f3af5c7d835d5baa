#!/usr/bin/env bash
# Builds the images of a release for one architecture, each with its SBOM and provenance. Docker's default builder may be
# unable to export those: select another with `docker buildx create --use`.
#
# usage: build.sh amd64|arm64
# shellcheck source-path=SCRIPTDIR
source "$(dirname "$0")/settings.sh"

architecture=${1:?usage: build.sh amd64|arm64}

mkdir --parents "$builds"
for image in "${images[@]}"; do
    docker buildx build --file deploy/docker/Dockerfile --target "$image" --tag "$image:$version" \
        --platform "linux/$architecture" --build-arg PROFILE=dist \
        --label "org.opencontainers.image.version=$version" \
        --label "org.opencontainers.image.revision=$(git rev-parse HEAD)" \
        --sbom=true --provenance=mode=max \
        --output "type=oci,dest=$builds/$image.$architecture.tar" .
done
