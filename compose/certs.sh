#!/bin/sh
# dkv-certs NODE…                   Create missing certificates, renew those that expire soon, and
#                                   copy each container's files to its volume.
# dkv-certs renew [OPTION] NAME…    Renew these certificates (nodes, server or admin) first. Takes
#                                   the options of `dkvctl certs renew`, such as --new-key.
# dkv-certs client NAME --bundle -  Print a bundle for an application. Unless --endpoint is given, it
#                                   has the nodes' addresses in the Docker network.
# dkv-certs client|node|etcd NAME…  Run that `dkvctl certs` command first, to readmit a revoked name.
# dkv-certs rotate STEP [OPTION]…   Run `dkvctl certs rotate` first. `make compose-rotate` uses this.
#
# /authority holds all files, including the CA's private key, and no other container mounts it.
# /certs/NAME is the volume of one node or client, so a compromised node reveals only its own keys.
#
# DKV_CERT_ETCD_HOSTS       If set, also create the etcd port's X.509 files, valid for these hosts.
# DKV_CERT_ETCD_USERS       Users of the etcd port besides admin. Each has a volume /certs/NAME.
# DKV_CERT_DASHBOARD_ROLE   If set, /certs/dashboard gets a certificate with this role.
# DKV_CERT_BACKUP_AGENT     If set, /certs/backup gets a certificate with this name and the role backup.
set -eu
umask 077
owner=10001:10001
cd /authority

action=${1:-}
case $action in renew | rotate | client | node | etcd)
    [ -e nodes ] || { echo "Error: there is no CA yet; start the cluster first" >&2; exit 2; }
    if [ "$action" = client ]; then
        # A bundle gets the endpoints that dkvctl is configured with.
        DKVCTL_ENDPOINT=$(printf '%s:3000 ' $(cat nodes)) DKVCTL_CERTS=. dkvctl certs "$@" --dir .
        exec >&2 # The report below must not end up in a bundle on standard output.
    else
        dkvctl certs "$@" --dir .
    fi
    set -- $(cat nodes)
esac
[ $# -gt 0 ] || { echo "usage: dkv-certs NODE... (for example: dkv-certs n1 n2 n3)" >&2; exit 2; }
etcd=${DKV_CERT_ETCD_HOSTS+--etcd}
hosts=$(for host in ${DKV_CERT_ETCD_HOSTS:-}; do echo "--host=$host"; done)
dkvctl certs cluster "$@" $etcd $hosts --dir . --days "${DKV_CERT_DAYS:-365}"
echo "$@" >nodes

# was_revoked NAME: succeed if NAME was ever revoked, even if it has a new certificate by now.
was_revoked() {
    [ -e revoked ] && cut -d ' ' -f 1 revoked | grep -qxF "$1"
}

# issue client|etcd NAME [OPTION]…: ensure a client's certificate. A revoked client must not get a
# new one, because its container would load it.
issue() {
    [ "$action" != rotate ] || return 0
    if was_revoked "$2"; then
        echo "$2 was once revoked. If it needs a new key, run: docker compose run --rm certs $*"
        dkvctl certs renew --dir . # Renews its replacement, if there is one.
    else
        dkvctl certs "$@" --dir . --days "${DKV_CERT_DAYS:-365}"
    fi
}

# install_files NAME FILE…: copy files to /certs/NAME atomically, so nobody reads a partial file.
install_files() {
    volume=/certs/$1
    shift
    for file; do
        if [ "$action" = rotate ] || was_revoked "${file%.*}" || was_revoked "${file%.etcd.*}"; then
            [ -e "$file" ] || continue # It was not reissued.
        fi
        cmp -s "$file" "$volume/$file" && continue
        cp "$file" "$volume/.new"
        chown "$owner" "$volume/.new"
        mv "$volume/.new" "$volume/$file"
    done
    chown "$owner" "$volume"
}

member_certs=$(for node; do echo "$node.cert"; done)
for node; do
    # A revoked node must not learn the server key that replaces the one it knows.
    if was_revoked "$node" && ! dkvctl certs verify "$node.cert" >/dev/null 2>&1; then
        continue
    fi
    install_files "$node" trust server.cert server.key $member_certs "$node.key"
done
install_files admin trust admin.cert admin.key

if [ -n "${DKV_CERT_DASHBOARD_ROLE:-}" ]; then
    name=dashboard-$DKV_CERT_DASHBOARD_ROLE
    issue client "$name" --role "$DKV_CERT_DASHBOARD_ROLE"
    # If the dashboard's role has changed, remove the key for its previous role.
    find /certs/dashboard -name 'dashboard-*' ! -name "$name.*" -delete
    install_files dashboard trust "$name.cert" "$name.key"
fi

if [ -n "${DKV_CERT_BACKUP_AGENT:-}" ]; then
    name=$DKV_CERT_BACKUP_AGENT
    issue client "$name" --role backup
    touch revoked # A restore reads it from this volume.
    install_files backup revoked trust "$name.cert" "$name.key"
fi

[ -n "$etcd" ] || exit 0
users=${DKV_CERT_ETCD_USERS:-}
for name in $users; do
    issue etcd "$name"
done
for name in "$@" admin $users; do
    install_files "$name" etcd-ca.crt "$name.etcd.key" "$name.etcd.crt"
done
