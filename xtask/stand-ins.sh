#!/bin/sh
# Makes stand-ins for the base images of deploy/docker/Dockerfile from Debian's packages and this machine's Rust toolchain,
# so that buildah needs no registry. Each has the name, the packages and the settings of the image that it replaces.
#
# usage: stand-ins.sh rust IMAGE | stand-ins.sh distroless IMAGE ARCHITECTURE
set -eu

kind=$1
image=$2
architecture=${3:-$(dpkg --print-architecture)}

container=$(buildah from scratch)
trap 'buildah rm "$container" >/dev/null' EXIT
root=$(buildah mount "$container")

rust() {
    mmdebstrap --quiet --variant=minbase --include=ca-certificates,gcc,libc6-dev bookworm "$root"

    # The build downloads crates, possibly through a proxy that only this machine trusts.
    cp --recursive /usr/local/share/ca-certificates "$root/usr/local/share"
    env --unset=TMPDIR chroot "$root" update-ca-certificates >/dev/null

    toolchain=$(rustc --version | cut --delimiter=' ' --fields=2)-$(rustc --print host-tuple)
    mkdir --parents "$root/usr/local/rustup/toolchains/$toolchain" "$root/usr/local/cargo/bin"
    cp --recursive "$(rustc --print sysroot)/bin" "$(rustc --print sysroot)/lib" "$root/usr/local/rustup/toolchains/$toolchain"
    printf 'version = "12"\ndefault_toolchain = "%s"\n' "$toolchain" >"$root/usr/local/rustup/settings.toml"
    for name in rustup cargo rustc; do
        cp "$(command -v rustup)" "$root/usr/local/cargo/bin/$name"
    done

    buildah config --env RUSTUP_HOME=/usr/local/rustup --env CARGO_HOME=/usr/local/cargo \
        --env PATH=/usr/local/cargo/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin "$container"
}

distroless() {
    mmdebstrap --quiet --variant=extract --architectures="$architecture" \
        --include=libc6,libgcc-s1,libgomp1,libssl3,libstdc++6,netbase bookworm "$root"

    install -D --mode=644 /etc/ssl/certs/ca-certificates.crt "$root/etc/ssl/certs/ca-certificates.crt"
    printf 'root:x:0:0:root:/root:/sbin/nologin\nnonroot:x:65532:65532:nonroot:/home/nonroot:/sbin/nologin\n' >"$root/etc/passwd"
    printf 'root:x:0:\nnonroot:x:65532:\n' >"$root/etc/group"
    install --directory --mode=1777 "$root/tmp"
    install --directory --mode=700 --owner=65532 --group=65532 "$root/home/nonroot"

    buildah config --env SSL_CERT_FILE=/etc/ssl/certs/ca-certificates.crt --user 0 "$container"
    case $image in
    *:nonroot) buildah config --user 65532 --workingdir /home/nonroot "$container" ;;
    esac
}

chmod 755 "$root"
"$kind"
buildah config --arch "$architecture" "$container"
buildah commit --quiet "$container" "$image"
