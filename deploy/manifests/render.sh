#!/usr/bin/env bash
# Renders the chart as plain manifests for `kubectl apply`, for the namespace `slimfaas`. Further arguments go to `helm template`:
#
#     deploy/manifests/render.sh deploy/manifests
#     deploy/manifests/render.sh my-manifests --set image.repository=registry.example.com/slimfaas
set -euo pipefail

if (($# == 0)); then
    echo "usage: $0 DIRECTORY [ARGUMENT OF HELM]..." >&2
    exit 64
fi
output=$1
shift
chart="$(dirname "${BASH_SOURCE[0]}")/../helm/slimfaas"

# Prints the objects of the chart, without the labels that would claim that Helm manages them.
render() {
    helm template slimfaas "$chart" --namespace slimfaas --kube-version 1.30.0 "$@" |
        grep -vE '^$|^ +(app.kubernetes.io/managed-by: Helm|helm.sh/chart: .*)$'
}

# Writes the file $1 with the objects whose template belongs in it.
write() {
    {
        echo "# Rendered from the Helm chart by deploy/manifests/render.sh. docs/operations/kubernetes.md explains how to apply it."
        awk -v wanted="$1" '
            /^# Source: / {
                file = $3
                sub(/.*\//, "", file)
                if (file != "admission-policy.yaml" && file != "ingress.yaml") file = "slimfaas.yaml"
                if (file == wanted) print "---"
            }
            file == wanted && $0 != "---"
        '
    } >"$output/$1"
}

installation=$(render "$@")
ingress=$(render --set ingress.enabled=true,ingress.controllerNamespace=kube-system "$@")

mkdir -p "$output"
# kubectl continues after an error. In a file of its own, a rejected policy can keep the gateways from getting their permissions.
write admission-policy.yaml <<<"$installation"
write slimfaas.yaml <<<"$installation"
write ingress.yaml <<<"$ingress"
