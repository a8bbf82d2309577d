"""Runs a part of a test in a forked child."""

from __future__ import annotations

import contextlib
import multiprocessing
from typing import Any, Callable, Iterator

TIMEOUT_SECONDS = 60.0


@contextlib.contextmanager
def child(work: Callable[[], Any]) -> Iterator[Callable[[], Any]]:
    """Runs ``work`` in a forked child. Yields a function that waits for the result. The child and
    its threads live on until the end of the ``with`` block, where it is killed."""
    context = multiprocessing.get_context("fork")
    receiver, sender = context.Pipe(duplex=False)

    def run() -> None:
        sender.send(work())
        parent = multiprocessing.parent_process()
        assert parent is not None
        parent.join()

    def result() -> Any:
        assert receiver.poll(TIMEOUT_SECONDS), "the child hangs"
        # Raises `EOFError` if the child has failed. Its traceback is in the captured output.
        return receiver.recv()

    process = context.Process(target=run)
    process.start()
    sender.close()
    try:
        yield result
    finally:
        process.kill()
        process.join()
        receiver.close()


def in_child(work: Callable[[], Any]) -> Any:
    """Runs ``work`` in a forked child, and returns the result after the child's end."""
    with child(work) as result:
        return result()
