# Sourced by restore.sh and rotate.sh.

fail() {
    echo "Error: $*" >&2
    exit 2
}

# require_all_overlays COMPOSE_COMMAND: fail unless the Compose files define all of the project's
# containers. Call it in this directory, after sourcing settings.sh.
require_all_overlays() {
    services=$($1 --profile tools --profile restore config --services)
    project=label=com.docker.compose.project=$(setting COMPOSE_PROJECT_NAME)
    for service in $(docker ps --all --filter "$project" --format '{{.Label "com.docker.compose.service"}}'); do
        echo "$services" | grep -qxF "$service" ||
            fail "the service $service belongs to an overlay; list all of the cluster's files," \
                "as in COMPOSE_FILE=compose.yaml:five.yaml"
    done
}
