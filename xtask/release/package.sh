#!/usr/bin/env bash
# Makes a release from the images of build.sh, and tries push.sh on a temporary registry. Nothing leaves this machine.
# The charts and manifests refer to the images in REGISTRY by digest.
#
# usage: package.sh REGISTRY, such as registry.example.com/team
# shellcheck source-path=SCRIPTDIR
source "$(dirname "$0")/settings.sh"

registry=${1:?usage: package.sh REGISTRY}
staging=localhost:5055

# Joins the architectures of an image under one index.
join_architectures() {
    local image=$1 archive layout manifests=()

    for archive in "$builds/$image".*.tar; do
        layout=$(mktemp --directory --tmpdir="$scratch")
        tar --extract --file "$archive" --directory "$layout"
        manifests+=(--manifest "$(crane push "$layout" "$staging/$image:$(basename "$archive")")")
    done

    crane index append "${manifests[@]}" --tag "$staging/$image:$version"
    crane pull --format oci "$staging/$image:$version" "$layouts/$image"
}

# Makes the image's digest the default of the charts, and lists it for the attestation.
pin_image() {
    local image=$1 digest
    digest=$(crane digest "$staging/$image:$version")

    find "$deploy/helm" -name values.yaml -exec sed --in-place "/repository: $image\$/,/tag: / {
        s|repository: .*|repository: $registry/$image|
        s|tag: .*|tag: \"$version@$digest\"|
    }" {} +
    echo "${digest#sha256:}  $registry/$image" >>"$layouts/digests"
}

# Packs the binary of each of the gateway's images.
pack_binaries() {
    local archive architecture name

    for archive in "$builds"/slimfaas.*.tar; do
        architecture=$(basename "$archive" .tar | cut --delimiter=. --fields=2)
        name=slimfaas-$version-linux-$architecture
        mkdir "$scratch/$name"

        crane export --platform "linux/$architecture" "$staging/slimfaas:$version" "$scratch/root.tar"
        tar --extract --file "$scratch/root.tar" --directory "$scratch/$name" --strip-components=2 usr/bin/slimfaas
        cp LICENSE CHANGELOG.md slimfaas-gateway/swagger-ui/swagger-ui-licenses.txt "$scratch/$name"
        pack "$name"
    done
}

pack_charts_and_manifests() {
    local rendered

    helm package "$deploy/helm/slimfaas" "$deploy/helm/slimfaas/charts/slimfaas-agent" --destination "$files"
    "$deploy/manifests/render.sh" "$deploy/manifests"
    cp "$deploy"/manifests/*.yaml "$files"

    rendered=$(helm template slimfaas "$files/slimfaas-$version.tgz" --namespace slimfaas --set kafka.enabled=true)
    if grep --extended-regexp '^[ -]*image: ' - "$files"/*.yaml <<<"$rendered" | grep --invert-match @sha256:; then
        echo "these images have no digest" >&2
        exit 1
    fi
}

# A client that failed to build is left out.
add_clients() {
    if ! cp "$builds/kubectl-slimfaas-$version"-*.tar.gz "$files"; then
        echo "the release has no client" >&2
        return
    fi

    local repository=${GITHUB_SERVER_URL:-https://example.com}/${GITHUB_REPOSITORY:-slimfaas}
    (cd "$files" && "$deploy/krew/manifest.sh" "$version" "$repository" >slimfaas-krew.yaml)
}

pack() {
    tar --create --gzip --owner=0 --group=0 --file "$files/$1.tar.gz" --directory "$scratch" "$1"
}

scratch=$(mktemp --directory)
mkdir "$scratch/registry"
crane registry serve --address "$staging" --disk "$scratch/registry" 2>/dev/null &
server=$!
trap 'kill "$server"; rm -rf "$scratch"' EXIT
curl --silent --show-error --fail --retry 5 --retry-connrefused --output /dev/null "http://$staging/v2/"

rm -rf "$layouts" "$files"
mkdir --parents "$layouts" "$files"

# The book links to files in deploy/, so its archive has the copy that gets the digests.
book=slimfaas-docs-$version
deploy=$scratch/$book/deploy
mdbook build docs --dest-dir "$scratch/$book/docs"
cp --recursive deploy "$deploy"

for image in "${images[@]}"; do
    join_architectures "$image"
    pin_image "$image"
done

pack_binaries
pack_charts_and_manifests
pack "$book"
add_clients
(cd "$files" && sha256sum -- * >"$scratch/SHA256SUMS")
mv "$scratch/SHA256SUMS" "$files"

xtask/release/push.sh "$staging/trial" --plain-http
cat "$layouts/digests" "$files/SHA256SUMS"
