#!/usr/bin/env bash
# Patroni: with Consul, `retry_timeout` covers the status 500, but not 429, 503 or 504.
#
# Expected: Patroni's reference says that trouble with the store causes no demotion if it is shorter
# than `retry_timeout`. A single response that asks the client to come back later is such trouble.
# Happens: the first of these responses ends the read of the cluster's state with the error on which
# a primary demotes itself. Here a proxy in front of Consul fails one request, and `retry_timeout` is 10 s.
#
# Seen with Patroni 4.1.5 and py-consul 1.9.0 from PyPI, and Consul 1.7.3 from conda-forge, on 2027-01-10:
#   one 500: read after 2 requests
#   one 429: ConsulError after 1 requests
#   one 503: ConsulError after 1 requests
#   one 504: ConsulError after 1 requests
set -euo pipefail

directory=$(mktemp -d)
trap 'kill $(jobs -p) 2> /dev/null; wait; rm -rf "$directory"' EXIT

python3 -m venv "$directory/venv"
"$directory/venv/bin/pip" install --quiet --disable-pip-version-check patroni==4.1.5 py-consul==1.9.0 "psycopg[binary]==3.3.11"
micromamba create --yes --quiet --prefix "$directory/env" --channel conda-forge consul=1.7.3 > /dev/null
"$directory/env/bin/consul" agent -dev -node one -bind 127.0.0.71 -client 127.0.0.71 \
    -hcl 'disable_update_check = true' > "$directory/log" 2>&1 &
for _ in {1..600}; do
    curl -fso /dev/null -X PUT -d 1 http://127.0.0.71:8500/v1/kv/service/db/initialize && break || sleep 0.1
done

"$directory/venv/bin/python" - > "$directory/seen" << 'PYTHON'
import http.client, http.server, logging, threading
from patroni.dcs.consul import Consul, ConsulError
from patroni.postgresql.mpp import get_mpp

logging.disable()
failures, requests = [], []

class Proxy(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        requests.append(self.path)
        consul = http.client.HTTPConnection("127.0.0.71", 8500)
        consul.request("GET", self.path)
        response = consul.getresponse()
        self.send_response(failures.pop() if failures else response.status)
        self.send_header("X-Consul-Index", response.headers["X-Consul-Index"])
        self.end_headers()
        self.wfile.write(response.read())

    def log_message(self, *_): pass

proxy = http.server.HTTPServer(("127.0.0.71", 0), Proxy)
threading.Thread(target=proxy.serve_forever, daemon=True).start()
settings = {"scope": "db", "name": "one", "ttl": 30, "loop_wait": 10, "retry_timeout": 10, "patronictl": True}
store = Consul(settings | {"host": f"127.0.0.71:{proxy.server_port}"}, get_mpp({}))
for status in 500, 429, 503, 504:
    failures.append(status)
    requests.clear()
    try:
        result = "read" if store.get_cluster().initialize == "1" else "empty"
    except ConsulError:
        result = "ConsulError"
    print(f"one {status}: {result} after {len(requests)} requests")
PYTHON
cat "$directory/seen"
diff <(sed -n 's/^#   //p' "$0") "$directory/seen"
