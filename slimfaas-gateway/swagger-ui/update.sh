#!/bin/sh
# Reproduces this directory from the npm package of Swagger UI. The files are compressed, and otherwise unmodified.
# To upgrade, change the version, run this script, and then `cargo xtask test dashboard`.
set -eu
version=5.36.0

cd "$(dirname "$0")"
download=$(mktemp -d)
trap 'rm -r "$download"' EXIT
npm pack --silent --pack-destination "$download" "swagger-ui-dist@$version"
tar -xzf "$download/swagger-ui-dist-$version.tgz" -C "$download" --strip-components 1
for file in swagger-ui-bundle.js swagger-ui.css; do
    gzip -9n <"$download/$file" >"$file.gz"
done
sed 's/ *$//' "$download/NOTICE" "$download/LICENSE" "$download/swagger-ui-bundle.js.LICENSE.txt" >swagger-ui-licenses.txt
