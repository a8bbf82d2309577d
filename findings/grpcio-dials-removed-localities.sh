#!/usr/bin/env bash
# grpcio: with xDS, an address is still dialed after it has been removed, if its locality went with it.
#
# Expected: a client stops connecting to an address that is no longer in its list.
# Happens: that holds only if the address's locality stays. A removed locality is kept with its last addresses, and goes on
# reconnecting to them. To end this, a server has to send it once more with other addresses.
#
# Seen with grpcio 1.86.1 on 2027-01-06:
#   removed from its locality: left alone
#   removed with its locality: still dialed
set -euo pipefail

directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check grpcio==1.86.1

cat > finding.py <<'PYTHON'
import json, os, queue, socket, threading, time
from concurrent.futures import ThreadPoolExecutor

TYPES = "type.googleapis.com/envoy."


def varint(number):
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def message(**fields):
    """Encodes a protobuf message. Each argument's name ends with its field number."""
    encoded = b""
    for name, values in fields.items():
        tag = int(name.rsplit("_", 1)[1]) << 3
        for value in values if isinstance(values, list) else [values]:
            value = value.encode() if isinstance(value, str) else value
            encoded += varint(tag) + varint(value) if isinstance(value, int) else varint(tag | 2) + varint(len(value)) + value
    return encoded


def packed(kind, value):
    return message(type_url_1=TYPES + kind, value_2=value)


def listener(**more):
    route = message(match_1=message(prefix_1=""), route_2=message(cluster_1="pay", **more))
    router = message(name_1="router", typed_config_4=packed("extensions.filters.http.router.v3.Router", b""))
    manager = message(route_config_4=message(virtual_hosts_2=message(domains_2="*", routes_3=route)), http_filters_5=router)
    kind = "extensions.filters.network.http_connection_manager.v3.HttpConnectionManager"
    return "config.listener.v3.Listener", message(name_1="pay", api_listener_19=message(api_listener_1=packed(kind, manager)))


def assignment(**localities):
    """Each argument is the name of a locality, with the ports of its endpoints."""
    endpoint = lambda port: message(endpoint_1=message(address_1=message(socket_address_1=message(address_2="127.0.0.1", port_value_3=port))))
    encoded = [
        message(locality_1=message(sub_zone_3=name), lb_endpoints_2=list(map(endpoint, ports)), weight_3=message(value_1=1))
        for name, ports in localities.items()
    ]
    return "config.endpoint.v3.ClusterLoadAssignment", message(cluster_name_1="pay", endpoints_2=encoded)


CLUSTER = "config.cluster.v3.Cluster", message(name_1="pay", type_2=3, eds_cluster_config_3=message(eds_config_1=message(ads_3=b"")))
first, responses = [], queue.Queue()


def discover(requests, _):
    """Responds to the first request for each type in `first`, and sends whatever else is put into `responses`."""

    def read():
        for request in requests:
            for resource in [it for it in first if (TYPES + it[0]).encode() in request]:
                first.remove(resource)
                responses.put(resource)

    threading.Thread(target=read, daemon=True).start()
    for version, (kind, value) in enumerate(iter(responses.get, None), 1):
        yield message(version_info_1=str(version), resources_2=packed(kind, value), type_url_4=TYPES + kind, nonce_5=str(version))


with socket.create_server(("127.0.0.1", 0)) as probe:
    port = probe.getsockname()[1]
xds = {"server_uri": f"127.0.0.1:{port}", "channel_creds": [{"type": "insecure"}]}
os.environ["GRPC_XDS_BOOTSTRAP_CONFIG"] = json.dumps({"xds_servers": [xds], "node": {"id": "finding"}})
import grpc

services = {
    "envoy.service.discovery.v3.AggregatedDiscoveryService": {"StreamAggregatedResources": grpc.stream_stream_rpc_method_handler(discover)},
    "Pay": {"Sleep": grpc.unary_unary_rpc_method_handler(lambda seconds, _: time.sleep(float(seconds)) or b"")},
}
server = grpc.server(ThreadPoolExecutor(16), [grpc.method_handlers_generic_handler(*it) for it in services.items()])
server.add_insecure_port(f"127.0.0.1:{port}")
server.start()
sleep = grpc.insecure_channel("xds:///pay").unary_unary("/Pay/Sleep")

def is_dialed(address, seconds):
    address.settimeout(seconds)
    try:
        address.accept()[0].close()
        return True
    except TimeoutError:
        return False


first += [listener(), CLUSTER, assignment(stays=[port])]
sleep(b"0")
for how in "from", "with":
    address = socket.create_server(("127.0.0.1", 0))
    other = address.getsockname()[1]
    responses.put(assignment(stays=[port, other]) if how == "from" else assignment(stays=[port], goes=[other]))
    assert is_dialed(address, 10)
    responses.put(assignment(stays=[port]))
    time.sleep(0.5)
    dials = sum(is_dialed(address, 5) for _ in range(2))
    print(f"removed {how} its locality:", "still dialed" if dials == 2 else "left alone")
os._exit(0)
PYTHON
venv/bin/python -u finding.py | tee output
diff - output <<'TEXT' || { echo "the behaviour has changed" >&2; exit 1; }
removed from its locality: left alone
removed with its locality: still dialed
TEXT
