#!/usr/bin/env bash
# Pushes the images and the charts of package.sh, with Docker's credentials.
#
# usage: push.sh REGISTRY [OPTIONS OF helm push]
# shellcheck source-path=SCRIPTDIR
source "$(dirname "$0")/settings.sh"

registry=${1:?usage: push.sh REGISTRY}
shift

for image in "${images[@]}"; do
    pushed=$(crane push "$layouts/$image" "$registry/$image:$version")
    if ! grep --quiet "^${pushed#*@sha256:} " "$layouts/digests"; then
        echo "$pushed is not the digest that the charts refer to" >&2
        exit 1
    fi
done

# The charts come last, so that none refers to a missing image.
for chart in "${charts[@]}"; do
    helm push "$files/$chart-$version.tgz" "oci://$registry/charts" "$@"
done
