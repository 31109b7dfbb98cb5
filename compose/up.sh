#!/bin/sh
# Usage: up.sh COMPOSE_COMMAND...     for example: up.sh docker compose
# Build and start the cluster, wait until it is healthy, and print how to use it.
# WAIT_SECONDS sets the timeout, which does not include the build.
set -eu
cd "$(dirname "$0")"
. ./settings.sh
. ./checks.sh
compose=$*
timeout_s=${WAIT_SECONDS:-120}

# wait_for FAILURE ARGUMENT...: retry a Compose command until it succeeds, and set $output.
wait_for() {
    failure=$1
    shift
    until output=$($compose "$@" 2>&1 </dev/null); do
        if [ "$(date +%s)" -ge "$deadline" ]; then
            printf '%s\n\n' "$output" >&2
            echo "Error: $failure within ${timeout_s}s; check \`cd compose && $compose logs\`," \
                "or raise WAIT_SECONDS" >&2
            if $compose exec -T n2 test -e /restore-guard/on </dev/null >/dev/null 2>&1; then
                echo "If a restore did not finish, or the nodes lost their data, run make compose-restore." >&2
                echo "To give up the data and start afresh, run make compose-down VOLUMES=1." >&2
            fi
            exit 1
        fi
        sleep 1
    done
}

# Prometheus and Grafana run as other users, who cannot read a checkout with a strict umask.
share_monitoring_files() {
    for path in prometheus.yml alerts.yml grafana/dkv.json grafana/provisioning \
        grafana/provisioning/dashboards grafana/provisioning/dashboards/dkv.yaml \
        grafana/provisioning/datasources grafana/provisioning/datasources/prometheus.yaml; do
        before=$(ls -ldL "$path" 2>/dev/null) || continue # It may have been removed.
        chmod -f a+rX "$path" || true # It may belong to someone else.
        if [ "$(ls -ldL "$path")" != "$before" ]; then
            echo "Made compose/$path readable by all users, so that its container can read it."
        fi
    done
}

require_all_overlays
case $(setting COMPOSE_FILE) in *monitoring.yaml*) share_monitoring_files ;; esac
$compose up --detach --build
echo "Waiting for the cluster to become healthy..."
deadline=$(($(date +%s) + timeout_s))
wait_for "the cluster did not become healthy" run --rm -T ctl health
# Docker's own check, which turns the restore guard on, may not have run yet.
wait_for "n1 did not become ready" exec -T n1 dkv-node check
# Unlike cat, grep fails while the file is still empty.
wait_for "the dashboard did not start" exec -T dashboard grep '^http' /tmp/link
# Compose may have added warnings of its own.
link=$(echo "$output" | grep '^http')

backup_state="off; to turn it on, set DKV_BACKUP_URL in compose/.env"
if [ -n "$backup_url" ]; then
    echo "Waiting for the backup agent..."
    if ! $compose exec -T backup dkv-backup wait "$timeout_s" </dev/null >/dev/null 2>&1; then
        $compose logs --tail 5 backup >&2
        echo "Error: the cluster is running, but has no backup yet; see the agent's log above" >&2
        exit 1
    fi
    backup_state=on
fi

cat <<END

The cluster is healthy.

Dashboard: $link
Continuous backup: $backup_state

Try it:
  cd compose
  $compose run --rm ctl put greeting hello
  $compose run --rm ctl get greeting
END
