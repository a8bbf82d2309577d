"""The options in ``nova.conf``."""

from __future__ import annotations

from typing import Any, Tuple

import pytest
from oslo_config import cfg

from roster_openstack.servicegroup import options
from roster_openstack.servicegroup.options import with_port


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ("host1", "host1:7400"),
        ("10.0.0.1", "10.0.0.1:7400"),
        ("[fd00::1]", "[fd00::1]:7400"),
        ("host1:7401", "host1:7401"),
        ("[fd00::1]:7401", "[fd00::1]:7401"),
        # Invalid addresses stay as they are. The client rejects them.
        ("no address", "no address"),
        ("fd00::1", "fd00::1"),
    ],
)
def test_an_address_without_a_port_gets_the_default_port(given: str, expected: str) -> None:
    assert with_port(given) == expected


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({"tls": True}, ("https://a:7400", "https://b:1")),
        ({"ca_file": "/ca.crt"}, ("https://a:7400", "https://b:1")),
        ({"ca_file": "/ca.crt", "endpoints": ["https://a:1"]}, ("https://a:1",)),
        ({"token_file": "/token"}, ("https://a:7400", "https://b:1")),
        ({"token_file": "/token", "endpoints": ["http://a"]}, ("http://a:7400",)),
        ({}, ("a:7400", "b:1")),
    ],
)
def test_tls_a_ca_file_or_a_token_enables_tls(given: Any, expected: Tuple[str, ...]) -> None:
    conf = cfg.ConfigOpts()
    conf.register_opts([cfg.IntOpt("service_down_time", default=60), cfg.IntOpt("report_interval")])
    options.register(conf)
    for name, value in {"endpoints": ["a", "b:1"], **given}.items():
        conf.set_override(name, value, group=options.GROUP)
    assert options.read(conf).endpoints == expected
