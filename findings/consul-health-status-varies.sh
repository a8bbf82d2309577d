#!/usr/bin/env bash
# Consul: for a name with one instance in maintenance and one that is critical, the agent's health
# route gives a different status from one request to the next.
#
# Expected: the status of the worst instance, and the same one as long as nothing changes.
# Happens: `agent/health/service/name/NAME?format=text` returns either word.
#
# Seen with Consul 1.7.3 from conda-forge, on 2027-01-10, in 200 requests:
#   critical
#   maintenance
set -euo pipefail

directory=$(mktemp -d)
trap 'kill $(jobs -p) 2> /dev/null; wait; rm -rf "$directory"' EXIT

micromamba create --yes --quiet --prefix "$directory/env" --channel conda-forge consul=1.7.3 > /dev/null
"$directory/env/bin/consul" agent -dev -node one -bind 127.0.0.72 -client 127.0.0.72 \
    -hcl 'disable_update_check = true' > "$directory/log" 2>&1 &
api=http://127.0.0.72:8500/v1/agent
for _ in {1..600}; do curl -fso /dev/null "$api/self" && break || sleep 0.1; done

curl -fs -X PUT "$api/service/register" -d '{"Name":"pay","ID":"a","Check":{"TTL":"1h","Status":"critical"}}'
curl -fs -X PUT "$api/service/register" -d '{"Name":"pay","ID":"b"}'
curl -fs -X PUT "$api/service/maintenance/b?enable=true"
for _ in {1..200}; do
    curl -s -w '\n' "$api/health/service/name/pay?format=text"
done | sort -u > "$directory/seen"
cat "$directory/seen"
diff <(sed -n 's/^#   //p' "$0") "$directory/seen"
