#!/bin/sh
# Usage: restore.sh COMPOSE_COMMAND...     for example: restore.sh docker compose
# Restore the cluster from DKV_BACKUP_URL, and start it. See docs/operations/compose.md.
#
# TO_TIME, TO_REVISION, TIMELINE, IDENTITY   The options of `dkv restore` with the same names.
# REPLACE=1                                  Proceed even if the nodes have data, which is kept.
set -eu
compose=$*

fail() {
    echo "Error: $*" >&2
    exit 2
}

# Without its overlay, a node would keep its old data, or come back without the etcd API.
require_all_overlays() {
    services=$($compose --profile tools --profile restore config --services)
    project=label=com.docker.compose.project=$(setting COMPOSE_PROJECT_NAME)
    for service in $(docker ps --all --filter "$project" --format '{{.Label "com.docker.compose.service"}}'); do
        echo "$services" | grep -qxF "$service" ||
            fail "the service $service belongs to an overlay; list all of the cluster's files," \
                "as in COMPOSE_FILE=compose.yaml:five.yaml"
    done
}

identity=${IDENTITY:-${DKV_BACKUP_IDENTITY:-/dev/null}}
[ -r "$identity" ] || fail "cannot read the identity file; set IDENTITY to its path"
exec 3<"$identity" # The path may be relative, so open it before changing the directory.
cd "$(dirname "$0")"
. ./settings.sh
[ -n "$backup_url" ] || fail "DKV_BACKUP_URL is not set; set it in compose/.env"
require_all_overlays

$compose build certs
$compose run --rm -T certs </dev/null
# The cluster is left alone until the backup has been restored for every node.
$compose run --rm -T --no-deps -e "REPLACE=${REPLACE:-}" -e "TO_TIME=${TO_TIME:-}" restore stage \
    ${TO_REVISION:+"--to-revision=$TO_REVISION"} ${TIMELINE:+"--timeline=$TIMELINE"} <&3
$compose stop
$compose run --rm -T --no-deps restore activate </dev/null
exec sh up.sh "$@"
