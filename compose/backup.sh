#!/bin/sh
# The entry point of the services backup-setup, backup and restore in compose.yaml.
#
# dkv-backup run|list|verify|…              Run `dkvctl backup` on the repository at DKV_BACKUP_URL.
# dkv-backup setup                          Prepare the backup directory and the Prometheus target.
# dkv-backup wait SECONDS                   Wait until the agent in this container has a base snapshot.
# dkv-backup stage [OPTION…]                Run `dkv restore` for n1, beside its current data.
#                                           Takes REPLACE and SNAPSHOT as restore.sh does.
# dkv-backup activate                       Switch the stopped nodes to the staged data.
set -eu
staged=/nodes/n1/staged
# Compose passes an unset variable as an empty one, which dkvctl would take for a lost key.
[ -n "${DKV_BACKUP_RECIPIENT:-}" ] || unset DKV_BACKUP_RECIPIENT

fail() {
    echo "Error: $*" >&2
    exit 2
}

# Set $repository to what DKV_BACKUP_URL is called in this container.
locate_repository() {
    case ${DKV_BACKUP_URL#file://} in
    "") fail "DKV_BACKUP_URL is not set; set it in compose/.env" ;;
    *://*) repository=$DKV_BACKUP_URL ;;
    "$DKV_BACKUP_DIRECTORY" | "${DKV_BACKUP_DIRECTORY#./}") repository=/backups ;;
    *) fail "$DKV_BACKUP_URL is not mounted; set DKV_BACKUP_DIRECTORY to the same path in compose/.env" ;;
    esac
}

setup() {
    if [ -z "$DKV_BACKUP_URL" ]; then
        echo '[]' >/targets/backup.json
        return
    fi
    echo '[{"targets": ["backup:9381"]}]' >/targets/backup.json
    locate_repository
    # Docker creates a missing directory as root. One that is already in use keeps its owner.
    if [ "$repository" = /backups ] && [ -z "$(ls -A /backups)" ]; then
        chown dkv:dkv /backups
    fi
}

has_snapshot() {
    python3 -c "from urllib.request import urlopen
print(urlopen('http://127.0.0.1:9381/metrics', timeout=5).read().decode())" 2>/dev/null |
        awk '$1 == "dkv_backup_last_snapshot_timestamp_seconds" && $2 > 0 { found = 1 } END { exit !found }'
}

wait_for_agent() {
    deadline=$(($(date +%s) + $1))
    until has_snapshot; do
        [ "$(date +%s)" -lt "$deadline" ] || exit 1
        sleep 1
    done
}

# This user could not read the host's private files, so they come on standard input: a line with the
# identity in Base64, and then the snapshot. Either may be empty.
stage() {
    if ls /nodes/*/node/state*.db >/dev/null 2>&1 && [ "${REPLACE:-}" != 1 ]; then
        fail "the cluster already has data; add REPLACE=1 to set it aside and restore the backup"
    fi
    read -r identity
    if [ -n "$identity" ]; then
        (umask 077 && echo "$identity" | base64 -d >/tmp/identity)
        set -- "$@" --identity /tmp/identity
    fi
    [ -n "${SNAPSHOT:-}" ] || locate_repository
    rm -rf "$staged"
    dkv restore "${repository:--}" --name n1 --data-dir "$staged" "$@" || {
        status=$?
        explain_options >&2
        exit "$status"
    }
}

# The errors of `dkv restore` name its options, which make does not accept.
explain_options() {
    echo "With make compose-restore, write the options of dkv restore as variables:"
    printf '  %-19s %s\n' \
        "--timeline ID" TIMELINE=ID \
        "--to-time TIME" TO_TIME=TIME \
        "--to-revision N" TO_REVISION=N \
        "--identity FILE" IDENTITY=FILE \
        --keep-revision KEEP_REVISION=1 \
        --reset-access RESET_ACCESS=1 \
        "a snapshot's URL" SNAPSHOT=FILE
}

# All old data moves first, so that an interruption cannot leave members of two clusters.
activate() {
    [ -d "$staged" ] || fail "no restored data is staged; run make compose-restore"
    replaced=replaced-$(date -u +%Y%m%dT%H%M%SZ)
    for volume in /nodes/*; do
        [ -e "$volume/node" ] || continue
        mv -T "$volume/node" "$volume/$replaced"
        echo "The previous data of ${volume##*/} is kept in its volume, as /data/$replaced"
    done
    sync --file-system /nodes/*
    mv -T "$staged" /nodes/n1/node
    sync /nodes/n1
}

command=$1
shift
if [ "$command" = run ] && [ $# = 0 ] && [ -z "$DKV_BACKUP_URL" ]; then
    # Compose cannot leave out a service because a variable is empty, and would restart one that exits.
    echo "Continuous backup is off. To turn it on, set DKV_BACKUP_URL in compose/.env."
    exec sleep infinity
fi
case $command in
setup | stage | activate) "$command" "$@" ;;
wait) wait_for_agent "$@" ;;
run | list | verify | log | export | delete-branch)
    locate_repository
    exec dkvctl backup "$command" "$repository" "$@"
    ;;
*) fail "unknown command $command; use list, verify, log, export or delete-branch" ;;
esac
