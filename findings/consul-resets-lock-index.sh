#!/usr/bin/env bash
# Consul: a plain write to a key that a session holds sets the key's LockIndex to 0, so the next
# holder gets the same LockIndex as the last one.
#
# Expected: LockIndex counts how often the key has been acquired. Consul's page on sessions offers it
# as part of a sequencer, by which other systems recognize a former holder.
# Happens: a write without `acquire` keeps the holder, but resets the count.
#
# Seen with Consul 1.7.3 from conda-forge, on 2027-01-10:
#   first session acquires: LockIndex 1, held
#   plain write: LockIndex 0, held
#   first session releases: LockIndex 0, free
#   second session acquires: LockIndex 1, held
set -euo pipefail

directory=$(mktemp -d)
trap 'kill $(jobs -p) 2> /dev/null; wait; rm -rf "$directory"' EXIT

micromamba create --yes --quiet --prefix "$directory/env" --channel conda-forge consul=1.7.3 > /dev/null
"$directory/env/bin/consul" agent -dev -node one -bind 127.0.0.70 -client 127.0.0.70 \
    -hcl 'disable_update_check = true' > "$directory/log" 2>&1 &
api=http://127.0.0.70:8500/v1

session() { curl -fs -X PUT "$api/session/create" | grep -o '[0-9a-f-]\{36\}'; }
for _ in {1..600}; do first=$(session) && break || sleep 0.1; done
second=$(session)

# Writes the key with a query string, and prints the result.
write() {
    [[ $(curl -fs -X PUT -d "$1" "$api/kv/leader?$2") == true ]]
    entry=$(curl -fs "$api/kv/leader" | tr -d ' \n')
    echo "$1: LockIndex $(grep -oP '"LockIndex":\K\d+' <<< "$entry"), $([[ $entry == *Session* ]] && echo held || echo free)"
}

{
    write 'first session acquires' "acquire=$first"
    write 'plain write' ''
    write 'first session releases' "release=$first"
    write 'second session acquires' "acquire=$second"
} > "$directory/seen"
cat "$directory/seen"
diff <(sed -n 's/^#   //p' "$0") "$directory/seen"
