"""The driver class that nova loads."""

from __future__ import annotations

import datetime
import functools
import logging
import os
import random
from typing import Any, List, Mapping, Optional

import nova.conf
from nova import exception, version
from nova.servicegroup import api
from nova.servicegroup.drivers import base
from oslo_config import cfg
from oslo_utils import timeutils

from roster_client import InvalidRequest, Registration, RosterError

from . import options, process_state
from .group import GroupUnknown
from .registrar import Member, Registrar

CONF = nova.conf.CONF
LOG = logging.getLogger(__name__)


class ServiceGroupUnavailable(exception.ServiceUnavailable):  # type: ignore[misc]
    """The state of the services is unknown, which does not mean that they are down. Nova shows the
    message to users, so the details, which include Roster's addresses, are only in ``__cause__``
    and in the log."""

    msg_fmt = "The state of the services is currently unknown."
    code = 503


class RosterDriver(base.Driver):  # type: ignore[misc]
    """A ServiceGroup driver for Roster; see :mod:`roster_openstack.servicegroup`.

    Raises :class:`oslo_config.cfg.ConfigFileValueError` for invalid settings."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self._settings = options.read(CONF)
        try:
            self._process_state()
        except InvalidRequest as error:
            raise cfg.ConfigFileValueError(f"[roster]: {error}") from error

    def join(self, member: str, group: str, service: Any = None) -> None:
        """Registers a service immediately; ``member`` is the name of its host. The service's timer
        sends heartbeats. If Roster does not respond, the service starts anyway, and the timer
        retries."""
        if service is None:
            raise RuntimeError("service is a mandatory argument for the Roster ServiceGroup driver")
        if not service.report_interval:
            LOG.warning(
                "Service %s on host %s has no report_interval, so it sends no heartbeats and "
                "counts as down.",
                group,
                member,
            )
            return
        state = self._process_state()
        registrar = state.registrar(member)
        joined = state.add_member(member, group, self._registration(member, group, service))
        if self._settings.leave_on_stop:
            _leave_after_stop(service, registrar, joined)
        self._report_state(service, registrar, joined)
        service.tg.add_timer_args(
            service.report_interval,
            self._report_state,
            args=[service, registrar, joined],
            # The same delay as in nova's own drivers, but at most the report interval, so that the
            # registration does not expire before the timer's first heartbeat.
            initial_delay=min(api.INITIAL_REPORTING_DELAY, service.report_interval),
        )

    def leave(self, member: str, group: str) -> None:
        """Deregisters this process from a group. The host counts as down immediately, unless it has
        other processes in the group. Does nothing if this process has not joined."""
        state = self._process_state()
        joined = state.member(member, group)
        if joined is not None:
            _leave(state.registrar(member), joined)

    def is_up(self, service_ref: Mapping[str, Any]) -> bool:
        """Returns whether a service is up, meaning that a process on the service's host is a member
        of the group for the service's topic. Sends no request.

        Raises :class:`ServiceGroupUnavailable` if the group's members are unknown."""
        group, host = service_ref["topic"], service_ref["host"]
        try:
            up = self._process_state().group(group).is_up(host)
        except GroupUnknown as error:
            raise ServiceGroupUnavailable() from error
        if not up:
            LOG.debug("Service %s on host %s is down", service_ref.get("binary"), host)
        return up

    def updated_time(self, service_ref: Mapping[str, Any]) -> Optional[datetime.datetime]:
        """Returns the time of the service's last heartbeat or of the last change of its database
        row, whichever is later, in UTC. The heartbeat time is cached for up to 5 s."""
        in_row = _in_utc(service_ref["updated_at"])
        times = self._process_state().heartbeat_times(service_ref["topic"])
        last_heartbeat = times.last_heartbeat(service_ref["host"])
        if last_heartbeat is None or in_row is None:
            return last_heartbeat or in_row
        return max(last_heartbeat, in_row)

    get_updated_time = updated_time

    def get_all(self, group: str) -> List[str]:
        """Returns the hosts of a group that are up, sorted by name.

        Raises :class:`ServiceGroupUnavailable` if the group's members are unknown."""
        try:
            return self._process_state().group(group).hosts()
        except GroupUnknown as error:
            raise ServiceGroupUnavailable() from error

    def get_one(self, group: str) -> Optional[str]:
        """Returns a random live host from the group, or ``None`` if no live host is known."""
        try:
            hosts = self.get_all(group)
        except ServiceGroupUnavailable:
            return None
        return random.choice(hosts) if hosts else None

    def _process_state(self) -> process_state.ProcessState:
        return process_state.shared(self._settings)

    def _registration(self, host: str, group: str, service: Any) -> Registration:
        return Registration(
            ip=CONF.my_ip,
            port=0,
            hostname=host,
            version=version.version_string_with_package(),
            zone=self._zone(group),
            metadata={
                "servicegroup": "nova",
                "binary": str(service.binary),
                "topic": group,
                "host": host,
                "pid": str(os.getpid()),
            },
        )

    def _zone(self, group: str) -> str:
        if self._settings.zone is not None:
            return self._settings.zone
        if group == "compute":
            return str(CONF.default_availability_zone)
        return str(CONF.internal_service_availability_zone)

    def _report_state(self, service: Any, registrar: Registrar, member: Member) -> None:
        """Sends a heartbeat. Never raises, because that would end the timer. Logs the start and the
        end of an outage once each."""
        timeout = min(self._settings.timeout, float(service.report_interval))
        try:
            registered = registrar.heartbeat(member, timeout)
        except Exception as error:
            if not getattr(service, "model_disconnected", False):
                service.model_disconnected = True
                expected = isinstance(error, RosterError)
                LOG.warning(
                    "Lost connection to Roster for reporting service status: %s",
                    error if expected else repr(error),
                    exc_info=not expected,
                )
            return
        if registered:
            LOG.info("Joined the service group %s as %s", member.app, member.id)
        if getattr(service, "model_disconnected", False):
            service.model_disconnected = False
            LOG.info("Recovered connection to Roster for reporting service status.")


def _leave_after_stop(service: Any, registrar: Registrar, member: Member) -> None:
    """Makes a service leave its group after its ``stop`` method has returned. Until then the
    service must count as up, because clients are still waiting for its responses. This function
    wraps ``stop`` instead of using ``atexit``, because worker processes skip exit handlers."""
    stop = service.stop

    @functools.wraps(stop)
    def stop_and_leave(*args: Any, **kwargs: Any) -> Any:
        try:
            return stop(*args, **kwargs)
        finally:
            _leave(registrar, member)

    service.stop = stop_and_leave


def _leave(registrar: Registrar, member: Member) -> None:
    try:
        registrar.leave(member)
    except RosterError as error:
        LOG.warning(
            "Could not leave service group %s as %s; the service will count as down after "
            "service_down_time: %s",
            member.app,
            member.id,
            error,
        )


def _in_utc(time: object) -> Optional[datetime.datetime]:
    """Converts a timestamp from a database row to UTC. The timestamp is a string if the row was
    received over RPC."""
    if isinstance(time, str):
        time = timeutils.parse_isotime(time)
    if not isinstance(time, datetime.datetime):
        return None
    if time.tzinfo is None:
        return time.replace(tzinfo=datetime.timezone.utc)
    return time.astimezone(datetime.timezone.utc)
