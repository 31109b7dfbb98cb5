#!/bin/sh
# dkv-certs NODE…                   make what is missing of the certificates, renew what ends soon,
#                                   and give each container its own
# dkv-certs renew [OPTION] NAME…    the same, after these were renewed (nodes, server or admin);
#                                   OPTION: as of `dkvctl certs renew`, --new-key for new keys
#
# /authority holds all there is, the authority's key too, and no other container has it. /certs/NAME
# is the volume of one node, or of those who administer: a node that is broken into gives away the
# keys of that node.
#
# DKV_CERT_ETCD_HOSTS   if set, also make the X.509 files of the etcd port, valid for these hosts
# DKV_CERT_ETCD_USERS   more users of that port than admin; each has a volume /certs/NAME
# DKV_CERT_DASHBOARD_ROLE   if set, the volume /certs/dashboard gets a certificate with this role
set -eu
umask 077
owner=10001:10001
cd /authority

if [ "${1:-}" = renew ]; then
    dkvctl certs "$@" --dir .
    set -- $(cat nodes)
fi
[ $# -gt 0 ] || { echo "say which nodes: dkv-certs n1 n2 n3" >&2; exit 2; }
etcd=${DKV_CERT_ETCD_HOSTS+--etcd}
hosts=$(for host in ${DKV_CERT_ETCD_HOSTS:-}; do echo "--host=$host"; done)
dkvctl certs cluster "$@" $etcd $hosts --dir . --days "${DKV_CERT_DAYS:-365}"
echo "$@" >nodes

give() { # TO FILE…, each in one step, so that nobody reads half a file
    to=/certs/$1
    shift
    for file; do
        cmp -s "$file" "$to/$file" && continue
        cp "$file" "$to/.new"
        chown "$owner" "$to/.new"
        mv "$to/.new" "$to/$file"
    done
    chown "$owner" "$to"
}

members=$(for node; do echo "$node.cert"; done)
for node; do
    give "$node" trust server.cert server.key $members "$node.key"
done
give admin trust admin.cert admin.key

if [ -n "${DKV_CERT_DASHBOARD_ROLE:-}" ]; then
    name=dashboard-$DKV_CERT_DASHBOARD_ROLE
    dkvctl certs client "$name" --role "$DKV_CERT_DASHBOARD_ROLE" --dir . --days "${DKV_CERT_DAYS:-365}"
    find /certs/dashboard -name 'dashboard-*' ! -name "$name.*" -delete # the key of an earlier role
    give dashboard trust "$name.cert" "$name.key"
fi

[ -n "$etcd" ] || exit 0
users=${DKV_CERT_ETCD_USERS:-}
[ -z "$users" ] || dkvctl certs etcd $users --dir . --days "${DKV_CERT_DAYS:-365}"
for name in "$@" admin $users; do
    give "$name" etcd-ca.crt "$name.etcd.key" "$name.etcd.crt"
done
