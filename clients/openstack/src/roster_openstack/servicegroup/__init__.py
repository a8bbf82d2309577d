"""A Nova ServiceGroup driver for Roster. It tells Nova which services are up, using a local copy of
each group.

- **Each group is an app** named ``prefix`` + topic: ``nova.compute``, ``nova.scheduler``. Regions
  that share a Roster cluster need different prefixes. Cells can share one, because their hosts have
  different names.
- **Each process is an instance** ``host/pid``. It belongs to a session whose TTL is
  ``service_down_time``, and which the service's own timer renews every ``report_interval``. A host
  is up while any of its processes is registered. If another live process has the same id (two
  containers, each with a process 1), the older one continues as ``host/pid/<8 hex digits>``.
- **Queries are served from a copy** of the group in this process, which a watch keeps up to date.
  In the background a majority of the nodes confirms that the copy is current. If that fails for
  longer than ``service_down_time``, queries raise :class:`ServiceGroupUnavailable
  <roster_openstack.servicegroup.driver.ServiceGroupUnavailable>`: the state of the services is
  unknown, which does not mean that they are down.

Fields of an instance, for tools that list services:

==================  ================================================================================
``hostname``        host of the service
``ip``, ``port``    nova's ``my_ip``; the port is always 0
``version``         version of nova
``zone``            setting ``zone``; by default nova's zone for hosts without an aggregate
metadata:
``servicegroup``    ``nova``, for all instances of this driver
``binary``          ``nova-compute``
``topic``           ``compute``
``host``            host of the service; more reliable than parsing the id
``pid``             process id
==================  ================================================================================

``nova.conf`` enables the driver (:mod:`roster_openstack.servicegroup.config_source`). Importing
this package does not import nova, nor anything that must be imported after eventlet's monkey
patching.
"""

from .config_source import enable

__all__ = ["enable"]
