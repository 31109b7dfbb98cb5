#!/bin/sh
# Install etcd, etcdctl and etcdutl 3.5 into DIRECTORY/bin, for the tests that compare dkv with etcd.
# Debian 12 has only etcd 3.4, so this unpacks Debian 13's packages. It does not change the system.
#
# Usage: install_etcd.sh DIRECTORY
set -eu

mkdir -p "$1/bin"
bin=$(cd "$1/bin" && pwd)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
mkdir lists

codename=$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)
# shellcheck disable=SC2016 # apt expands $(REPO_URI).
mirror=$(apt-get indextargets --no-release-info --format '$(REPO_URI)' \
    "Release: $codename" "Component: main" | head -n 1)
echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror trixie main" >sources.list

private_apt() {
    apt-get -qq -o Dir::Etc::SourceList="$work/sources.list" -o Dir::Etc::SourceParts=/dev/null \
        -o Dir::State::Lists="$work/lists" -o Dir::Cache="$work" "$@"
}
# As root, apt downloads with the permissions of the user _apt.
[ "$(id -u)" -ne 0 ] || chown _apt .
private_apt update
private_apt download etcd-server/trixie etcd-client/trixie
for package in ./*.deb; do
    dpkg-deb --extract "$package" files
done
mv files/usr/bin/etcdctl files/usr/bin/etcdutl files/usr/bin/etcd "$bin"
