#!/bin/sh
# Usage: restore.sh COMPOSE_COMMAND...     for example: restore.sh docker compose
# Restore the cluster from DKV_BACKUP_URL, and start it. See docs/operations/compose.md.
#
# TO_TIME, TO_REVISION, TIMELINE, IDENTITY   The options of `dkv restore` with the same names.
# SNAPSHOT, KEEP_REVISION=1                  Restore this file instead, optionally with --keep-revision.
# RESET_ACCESS=1                             Pass --reset-access, with the revocations that the CA records.
# REPLACE=1                                  Proceed even if the nodes have data, which is kept.
set -eu
compose=$*

. "$(dirname "$0")/checks.sh"

# This comes before anything else that can fail or take long.
(cd "$(dirname "$0")" && $compose run --rm -T restore-guard </dev/null)

identity=${IDENTITY:-${DKV_BACKUP_IDENTITY:-/dev/null}}
snapshot=${SNAPSHOT:-/dev/null}
[ -r "$identity" ] || fail "cannot read the identity file; set IDENTITY to its path"
[ -r "$snapshot" ] || fail "cannot read $snapshot; set SNAPSHOT to the path of a snapshot file"
exec 3<"$identity" 4<"$snapshot" # The paths may be relative, so open them before changing the directory.
cd "$(dirname "$0")"
. ./settings.sh
[ -n "$backup_url${SNAPSHOT:-}" ] || fail "DKV_BACKUP_URL is not set; set it in compose/.env, or add SNAPSHOT=FILE"
[ "${KEEP_REVISION:-}" = 1 ] || KEEP_REVISION=
require_all_overlays
case ${RESET_ACCESS:-} in
"" | 1) ;;
*) fail "RESET_ACCESS must be 1 or unset" ;;
esac

$compose build certs
$compose run --rm -T certs </dev/null
# The cluster is left alone until the backup has been restored.
{ base64 <&3 | tr -d '\n' && echo && cat <&4; } |
    $compose run --rm -T --no-deps -e "REPLACE=${REPLACE:-}" -e "SNAPSHOT=${SNAPSHOT:-}" restore stage \
        ${TO_TIME:+"--to-time=$TO_TIME"} ${TO_REVISION:+"--to-revision=$TO_REVISION"} \
        ${TIMELINE:+"--timeline=$TIMELINE"} ${KEEP_REVISION:+--keep-revision} \
        ${RESET_ACCESS:+--reset-access --revocations=/certs/revoked --yes}
$compose stop
$compose run --rm -T --no-deps restore activate </dev/null
exec sh up.sh "$@"
