#!/usr/bin/env bash
# hashring (npm) and uhashring (PyPI) place the same keys on different servers if there are seven.
#
# Expected: both say that they are compatible with ketama. So a service in JavaScript and one in
# Python find the same server for a key. A test with three servers confirms it.
# Happens: they agree on every key with 1 to 6 servers, disagree with 7, agree with 8 to 13, and
# disagree with 14. hashring computes the points of a server as 1/7 * 40 * 7 in floating point,
# gets 39.99..., and rounds it down to 39. uhashring divides last and gets 40.
#
# Seen with hashring 3.2.0 and uhashring 2.5 on 2026-12-22, keys (of 10000) placed differently:
#   6 servers: 0
#   7 servers: 163
#   8 servers: 0
set -euo pipefail

directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"

pip install --quiet --target packages uhashring==2.5
npm install --silent --no-audit --no-fund --prefix . hashring@3.2.0

cat > ring.py <<'PYTHON'
import sys

from uhashring import HashRing

ring = HashRing(sys.argv[1:], hash_fn="ketama")
for number in range(10_000):
    print(ring.get_node(f"key-{number}"))
PYTHON
cat > ring.js <<'JAVASCRIPT'
const HashRing = require("hashring");

const ring = new HashRing(process.argv.slice(2));
for (let number = 0; number < 10_000; number++) console.log(ring.get(`key-${number}`));
JAVASCRIPT

differing_keys() {
    local servers=()
    for number in $(seq "$1"); do servers+=("10.0.0.$number:11211"); done
    PYTHONPATH=packages python3 ring.py "${servers[@]}" > python.txt
    node ring.js "${servers[@]}" > javascript.txt
    paste python.txt javascript.txt | awk '$1 != $2 { keys++ } END { print keys + 0 }'
}

six=$(differing_keys 6) seven=$(differing_keys 7) eight=$(differing_keys 8)
echo "6 servers: $six"
echo "7 servers: $seven"
echo "8 servers: $eight"

if ((six > 0 || seven == 0 || eight > 0)); then
    echo "The behaviour has changed: the two packages used to disagree with 7 servers only." >&2
    exit 1
fi
