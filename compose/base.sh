#!/bin/sh
# Usage: base.sh [IMAGE]
# Print the base image for building dkv. In order of preference: IMAGE; DKV_BASE_IMAGE from .env, if
# it is present or can be pulled; a fallback image that is built once from Debian's packages and
# conda-forge's Python.
set -eu
log() { echo "$*" >&2; }

require_docker() {
    docker info >/dev/null 2>&1 && return
    log "Error: cannot connect to Docker; install it, start the daemon, or add your user to the docker group"
    exit 1
}

has_image() { docker image inspect "$1" >/dev/null 2>&1; }

build_fallback_image() {
    if ! command -v debootstrap >/dev/null || ! command -v micromamba >/dev/null || [ "$(id -u)" -ne 0 ]; then
        log "Error: cannot pull $1. Set BASE_IMAGE to a local image, or install debootstrap and"
        log "micromamba, and run this command as root to build a base image."
        exit 1
    fi
    log "Cannot pull $1; building $fallback_image, which takes a few minutes..."
    umask 022 # All users of the image must be able to read its files.
    rootfs=$(mktemp -d)
    output=$(mktemp)
    trap 'rm -rf "$rootfs" "$output"' EXIT
    debootstrap --variant=minbase --include=ca-certificates bookworm \
        "$rootfs" http://deb.debian.org/debian >"$output" 2>&1 ||
        { tail -5 "$output" >&2; exit 1; }
    micromamba create --yes --quiet --prefix "$rootfs/opt/python" --relocate-prefix /opt/python \
        --always-copy --override-channels --channel conda-forge "python=$python_version" >&2
    for name in python python3 "python$python_version"; do
        ln -s "/opt/python/bin/$name" "$rootfs/usr/local/bin/"
    done
    # Packages may come through a TLS proxy with a private CA, so copy this machine's CA bundle.
    cp /etc/ssl/certs/ca-certificates.crt "$rootfs/etc/ssl/certs/"
    ln -sf /etc/ssl/certs/ca-certificates.crt "$rootfs/opt/python/ssl/cacert.pem"
    printf '[global]\ncert = /etc/ssl/certs/ca-certificates.crt\n' >"$rootfs/etc/pip.conf"
    rm -rf "$rootfs/var/cache/apt" "$rootfs/var/lib/apt/lists" "$rootfs/usr/share/doc" \
        "$rootfs/usr/share/locale" "$rootfs/usr/share/man"
    tar -C "$rootfs" -c . | docker import --message "Debian bookworm" - "$fallback_image" >/dev/null
}

require_docker
if [ -n "${1:-}" ]; then
    echo "$1"
    exit
fi
default_image=$(sed -n 's/^DKV_BASE_IMAGE=//p' "$(dirname "$0")/.env")
if has_image "$default_image" || docker pull --quiet "$default_image" >/dev/null 2>&1; then
    echo "$default_image"
else
    read -r python_version <"$(dirname "$0")/../.python-version"
    fallback_image=dkv-base:$python_version-bookworm
    has_image "$fallback_image" || build_fallback_image "$default_image"
    echo "$fallback_image"
fi
