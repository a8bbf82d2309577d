"""Adds this driver to nova's table of ServiceGroup drivers.

Nova selects its driver from a fixed table, using an option with a fixed set of choices. Every
service must extend both the table and the choices before it reads the option. Nova has no entry
point for that, but ``oslo.config``, which reads ``nova.conf``, has one. Its option
``config_source`` names option groups. While it reads the files, ``oslo.config`` loads each such
group's ``driver`` through an entry point. So these lines enable the driver, without any change to
nova's files::

    [DEFAULT]
    config_source = roster
    servicegroup_driver = roster

    [roster]
    driver = roster
    endpoints = 10.0.0.1:7401,10.0.0.2:7401,10.0.0.3:7401

If this fails, nova rejects ``servicegroup_driver = roster`` as an unknown choice and the service
does not start. It never falls back to a different driver.

This module may be loaded before eventlet's monkey patching, so it must only import modules that
allow that.
"""

from __future__ import annotations

import importlib
from typing import Any, List, Optional, Tuple

from oslo_config import cfg, sources

from . import options

NAME = "roster"
_DRIVER = "roster_openstack.servicegroup.driver.RosterDriver"
_OPTION = "servicegroup_driver"


def enable(conf: Optional[Any] = None) -> None:
    """Adds the driver to nova in this process, so that ``servicegroup_driver = roster`` is
    accepted. Idempotent. Applications that use nova without a ``nova.conf`` must call it before
    they create ``servicegroup.API()``."""
    api = importlib.import_module("nova.servicegroup.api")
    table = api._driver_name_class_mapping
    choices = importlib.import_module("nova.conf.servicegroup").SERVICEGROUP_OPTS[0].type.choices
    table[NAME] = _DRIVER
    choices[NAME] = "Roster ServiceGroup driver"
    options.register(api.CONF if conf is None else conf)


class _EmptySource(sources.ConfigurationSource):
    """A configuration source without settings."""

    def get(
        self, group_name: Optional[str], option_name: str, opt: cfg.Opt
    ) -> Tuple[Any, Optional[cfg.LocationInfo]]:
        return sources._NoValue, None


class ConfigSource(sources.ConfigurationSourceDriver):
    """The configuration source that ``driver = roster`` loads. Its only purpose is to call
    :func:`enable`."""

    def open_source_from_opt_group(
        self, conf: cfg.ConfigOpts, group_name: str
    ) -> sources.ConfigurationSource:
        # `enable` imports nova, so call it only once `servicegroup_driver` is registered. The
        # option is missing in other applications that read nova.conf. It is also missing when nova
        # reads the file early to decide on monkey patching, which must precede the imports.
        if _OPTION in conf:
            enable(conf)
        return _EmptySource()

    def list_options_for_discovery(self) -> List[Any]:
        return []
