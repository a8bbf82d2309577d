"""The ring of an app, kept up to date by a thread."""

from __future__ import annotations

import logging
import threading
import time
from typing import TYPE_CHECKING, Callable, List, Optional

from .errors import RosterError
from .forks import PerProcess, Process
from .ring import RingView
from .transport import Backoff

if TYPE_CHECKING:
    from .client import Client

_log = logging.getLogger(__name__)

OnChange = Callable[[Optional[RingView]], None]

# Minimum interval between long polls that report no change. Prevents a busy loop: a node may
# respond to a long poll immediately if it does not know whether the ring has changed.
_UNCHANGED_INTERVAL_SECONDS = 1.0

# Errors that mean that the app has no ring.
_NO_RING = ("no-ring", "unknown-app")


class RingWatcher:
    """Watches the ring of an app with long polls, in a thread that the constructor starts.

    :attr:`view` is replaced atomically, so reading it needs no lock. It never goes back to an older
    version. Read it once for a batch of keys, not once per key. ``view`` is ``None`` before the
    first response and while the app has no ring.

    Each callback runs in its own thread after ``view`` is replaced, so a slow callback does not
    block anything else. If ``view`` changes several times while a callback runs, the next call
    receives only the newest view. Exceptions raised by callbacks are logged.

    After a fork, the child process starts its own thread when it first uses the watcher. Until that
    thread receives a response, ``view`` keeps the value that it had in the parent process.
    """

    def __init__(
        self,
        client: Client,
        app: str,
        *,
        on_change: Optional[OnChange] = None,
        wait: float = 10.0,
    ) -> None:
        self._view: Optional[RingView] = None
        self.error: Optional[RosterError] = None
        """The error of the last poll; ``None`` after a success. While it is set, the view may be
        outdated."""
        self._client = client
        self._app = app
        self._wait = wait
        self._epoch = -1
        self._callbacks: List[OnChange] = [on_change] if on_change else []
        self._stopped = threading.Event()
        self._polling = PerProcess(self._start_polling)
        self._polling.get()

    def _start_polling(self) -> threading.Condition:
        """Starts the polling thread for this process. Returns the condition variable that the
        thread notifies after each change."""
        for callback in self._callbacks:
            self._start_notifier(callback)
        name = f"roster-ring-{self._app}"
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()
        return threading.Condition()

    @property
    def _changed(self) -> threading.Condition:
        return self._polling.get()

    @property
    def view(self) -> Optional[RingView]:
        """The newest known ring."""
        self._polling.get()
        return self._view

    def on_change(self, callback: OnChange) -> None:
        """Adds a callback that is called when the hash ring changes. The callback receives the new
        ring, or ``None`` if the ring was deleted."""
        with self._changed:
            self._callbacks = [*self._callbacks, callback]
            self._start_notifier(callback)

    def wait_for(self, epoch: int = 0, timeout: Optional[float] = None) -> Optional[RingView]:
        """Waits for a view of the ring whose epoch (the revision of the ring's last change) is at
        least ``epoch``, and returns it. Returns ``None`` after ``timeout`` seconds."""

        def reached() -> bool:
            return self._stopped.is_set() or (self.view is not None and self.view.epoch >= epoch)

        with self._changed:
            self._changed.wait_for(reached, timeout)
            view = self.view
        return view if view is not None and view.epoch >= epoch else None

    def stop(self) -> None:
        """Stops watching. No callback starts after this. A poll in flight is left to finish."""
        with self._changed:
            self._stopped.set()
            self._changed.notify_all()

    def _run(self) -> None:
        backoff, process = Backoff(1), Process()
        while process.is_current and not self._stopped.is_set():
            started_at = time.monotonic()
            try:
                changed = self._poll()
                backoff.reset()
                remaining = _UNCHANGED_INTERVAL_SECONDS - (time.monotonic() - started_at)
                pause = 0.0 if changed else max(0.0, remaining)
            except RosterError as error:
                self.error = error
                if error.code in _NO_RING:
                    self._withdraw()
                pause = backoff.next(error.retry_after)
            self._stopped.wait(pause)

    def _poll(self) -> bool:
        """Polls for a newer ring and returns whether there was one."""
        if self.view is None:
            view = self._client.ring(self._app)
        else:
            view = self._client.ring(self._app, index=self._epoch, wait=self._wait)
        self.error = None
        if view.epoch < self._epoch or (view.epoch == self._epoch and self.view is not None):
            return False
        self._epoch = view.epoch
        self._replace_view(view)
        return True

    def _withdraw(self) -> None:
        if self.view is not None:
            self._replace_view(None)

    def _replace_view(self, view: Optional[RingView]) -> None:
        with self._changed:
            self._view = view
            self._changed.notify_all()

    def _start_notifier(self, callback: OnChange) -> None:
        name, arguments = f"roster-ring-{self._app}-callback", (callback, self._view, Process())
        threading.Thread(target=self._notify, args=arguments, name=name, daemon=True).start()

    def _notify(self, callback: OnChange, delivered: Optional[RingView], process: Process) -> None:
        while process.is_current:
            with self._changed:
                self._changed.wait_for(
                    lambda: self._view is not delivered or self._stopped.is_set()
                )
                delivered = self._view
            if self._stopped.is_set() or not process.is_current:
                return
            try:
                callback(delivered)
            except BaseException:
                _log.exception("callback for the ring of %s failed", self._app)
