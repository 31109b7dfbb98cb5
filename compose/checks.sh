# Sourced by the scripts behind the make targets.

fail() {
    echo "Error: $*" >&2
    exit 2
}

# Fail if a container was created with an overlay that COMPOSE_FILE does not list, for example with
# `docker compose -f`. Compose would drop that overlay's ports and settings, and overlook its nodes
# and volumes. Call this in this directory, after sourcing settings.sh.
require_all_overlays() {
    # The label's paths depend on the checkout and on the version of Compose, so compare file names.
    listed=$(setting COMPOSE_FILE | tr : '\n' | sed 's|.*/||')
    unlisted=$(
        docker ps --all --filter "label=com.docker.compose.project=$(setting COMPOSE_PROJECT_NAME)" \
            --format '{{.Label "com.docker.compose.project.config_files"}}' |
            tr , '\n' | sed 's|.*/||' | sort -u | grep -vxF -e "$listed" -e compose.yaml | paste -sd : -
    )
    [ -z "$unlisted" ] ||
        fail "the cluster was started with $unlisted, which COMPOSE_FILE does not list; add it to" \
            "that setting in compose/.env, or run \`make compose-down\` first to stop using it"
}
