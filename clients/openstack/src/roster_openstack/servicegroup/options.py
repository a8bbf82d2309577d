"""The options in the group ``[roster]`` of ``nova.conf``."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any, Dict, List, Optional, Tuple

from oslo_config import cfg

GROUP = "roster"

# The default port of a node's API.
_PORT_DEFAULT = 7400

_HOST_ALONE = re.compile(r"(https?://)?([\w.-]+|\[[0-9A-Fa-f:.]+\])")

OPTIONS: List[Any] = [
    cfg.ListOpt(
        "endpoints",
        default=[],
        help="API addresses of the Roster nodes, such as 10.0.0.1:7400,10.0.0.2:7400,"
        "10.0.0.3:7400. The default port is 7400. If a node does not respond, the next one is "
        "tried.",
    ),
    cfg.BoolOpt(
        "shuffle_endpoints",
        default=True,
        help="Try the endpoints in a random order, so that services spread over the nodes. If "
        "false, the first endpoint is preferred.",
    ),
    cfg.BoolOpt(
        "tls",
        default=False,
        help="Use TLS and trust the system's CAs, or the CAs in ca_file if it is set.",
    ),
    cfg.StrOpt(
        "ca_file",
        help="File containing the trusted CA certificates. Enables TLS.",
    ),
    cfg.StrOpt(
        "token_file",
        help="File containing the token for a secured cluster. It is read again when a node "
        "rejects the token, so the token can be replaced while the service runs. Enables TLS, "
        "except for endpoints that begin with http://.",
    ),
    cfg.StrOpt(
        "prefix",
        default="nova.",
        help="Prefix of the group names in Roster: the group compute becomes the app nova.compute. "
        "It must be the same for all services of a cloud. Regions that share a Roster cluster need "
        "different prefixes. May be empty.",
    ),
    cfg.StrOpt(
        "zone",
        help="Zone of this host's services in Roster's listings; nova does not read it. The "
        "default is default_availability_zone for nova-compute and "
        "internal_service_availability_zone for other services, like nova's own default for hosts "
        "without an aggregate.",
    ),
    cfg.BoolOpt(
        "leave_on_stop",
        default=True,
        help="Deregister a service when it stops, so that it counts as down immediately. If false, "
        "it counts as down only after service_down_time, as with nova's own drivers, so a quick "
        "restart goes unnoticed.",
    ),
    cfg.FloatOpt(
        "timeout",
        default=5.0,
        min=0.5,
        help="Timeout in seconds for one call to Roster, including retries on other nodes.",
    ),
]


@dataclass(frozen=True)
class Settings:
    """The settings of the driver. Times are in seconds."""

    endpoints: Tuple[str, ...]
    """``host:port`` of each node, or ``https://host:port`` with TLS."""
    shuffle_endpoints: bool
    ca_file: Optional[str]
    token_file: Optional[str]
    prefix: str
    zone: Optional[str]
    leave_on_stop: bool
    timeout: float
    service_down_time: float
    report_interval: float

    def app(self, group: str) -> str:
        """Returns the name of the Roster app that holds the members of a Nova service group."""
        return f"{self.prefix}{group}"


def list_opts() -> List[Tuple[str, List[Any]]]:
    """Lists the options for oslo.config's generator of sample files."""
    return [(GROUP, OPTIONS)]


def register(conf: Any) -> None:
    """Registers the options. Idempotent."""
    conf.register_opts(OPTIONS, group=GROUP)


def read(conf: Any) -> Settings:
    """Reads the settings of a service.

    Raises :class:`oslo_config.cfg.ConfigFileValueError` if the addresses of the nodes are
    missing."""
    register(conf)
    values: Dict[str, Any] = {option.dest: conf[GROUP][option.dest] for option in OPTIONS}
    if not values["endpoints"]:
        raise cfg.ConfigFileValueError(
            "servicegroup_driver = roster requires the addresses of the Roster nodes: set "
            "endpoints in [roster], such as endpoints = 10.0.0.1:7400,10.0.0.2:7400,10.0.0.3:7400"
        )
    tls = values.pop("tls") or bool(values["ca_file"] or values["token_file"])
    addresses = map(with_port, values["endpoints"])
    values["endpoints"] = tuple(
        f"https://{address}" if tls and "://" not in address else address for address in addresses
    )
    return Settings(
        **values,
        # No check is needed: Nova ensures that service_down_time exceeds report_interval.
        service_down_time=float(conf.service_down_time),
        report_interval=float(conf.report_interval or 0),
    )


def with_port(address: str) -> str:
    """Adds the default port to an address without one. Returns invalid addresses unchanged."""
    return f"{address}:{_PORT_DEFAULT}" if _HOST_ALONE.fullmatch(address) else address
