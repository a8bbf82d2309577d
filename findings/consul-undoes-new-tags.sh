#!/usr/bin/env bash
# Consul: with EnableTagOverride, a service that registers new tags just after a restart of its
# agent receives 200, but then reverts to its old tags.
#
# Expected: the option lets others change the tags in the catalogue. If nobody has, the tags are
# those of the last registration, as they are at any other time. Patroni sets the option, and
# registers again to move the tag `primary`.
# Happens: the agent's first sync with the catalogue mistakes the old tags there for such a change,
# and overwrites the new tags. This depends on timing: on a busy machine, one run in four kept them.
#
# Seen with Consul 1.7.3 from conda-forge, on 2026-12-31:
#   registered replica: ["replica"]
#   registered primary: ["primary"]
#   restarted, registered replica: ["primary"]
set -euo pipefail

directory=$(mktemp -d)
server=
stop() {
    kill "$server" 2> /dev/null || true
    wait "$server" 2> /dev/null || true
}
trap 'stop; rm -rf "$directory"' EXIT

micromamba create --yes --quiet --prefix "$directory/env" --channel conda-forge consul=1.7.3 > /dev/null
api=http://127.0.0.69:8500/v1

start() {
    "$directory/env/bin/consul" agent -server -bootstrap -node one -data-dir "$directory/data" -bind 127.0.0.69 \
        -client 127.0.0.69 -hcl 'disable_update_check = true' > "$directory/log" 2>&1 &
    server=$!
    for _ in {1..600}; do curl -fso /dev/null "$api/agent/self" && return || sleep 0.1; done
    exit 1
}

# Registers the service with a tag, and prints its tags once the catalogue has the new port.
register() {
    curl -fs -X PUT "$api/agent/service/register" -d "{\"Name\":\"db\",\"Port\":$1,\"Tags\":[\"$2\"],\"EnableTagOverride\":true}"
    for _ in {1..600}; do curl -s "$api/catalog/service/db" | grep -q "\"ServicePort\":$1," && break || sleep 0.1; done
    echo "${3:-}registered $2: $(curl -fs "$api/agent/service/db" | grep -o '\[[^]]*\]')"
}

start
{
    register 1 replica
    register 2 primary
    stop
    start
    register 3 replica 'restarted, '
} > "$directory/seen"
cat "$directory/seen"
diff <(sed -n 's/^#   //p' "$0") "$directory/seen"
