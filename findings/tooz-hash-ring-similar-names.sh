#!/usr/bin/env bash
# tooz: members named 1 and 11 share points of the hash ring.
#
# Expected: each object belongs to exactly one member of a partitioned group, whatever the
# members are called, and members can leave in any order.
# Happens: the points of a member are the MD5 of its name, written 2, 3, 4... times in a row. So
# 4 times "1" and 2 times "11" are the same point, and 15 of the 32 points of "1" are also points
# of "11". When 11 leaves, the others delete these points. A member that starts later has them.
# From then on the members disagree, and some objects belong to nobody. When 1 leaves too,
# run_watchers fails in each member that saw 11 leave, and keeps failing on later calls.
#
# Seen with tooz 9.1.0 on 2026-12-22:
#   objects without a member: 366 of 10000
#   run_watchers after 1 left: KeyError, then UnknownNode
set -euo pipefail

directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"

pip install --quiet --target packages tooz==9.1.0
PYTHONPATH=packages python3 - <<'PYTHON'
import os
import sys

from tooz import coordination


def join(name):
    member = coordination.get_coordinator(f"file://{os.getcwd()}/group", name)
    member.start()
    return member, member.join_partitioned_group(b"pollers")


def leave(member, partitioner):
    member.leave_partitioned_group(partitioner)
    member.stop()


def error_of(call):
    try:
        call()
    except Exception as error:
        return type(error).__name__


one, eleven, two = join(b"1"), join(b"11"), join(b"2")
for member, _ in (one, eleven, two):
    member.run_watchers()

leave(*eleven)
three = join(b"3")
members = [one, two, three]
for member, _ in members:
    member.run_watchers()
objects = [f"object-{number}" for number in range(10_000)]
orphans = [o for o in objects if not any(ring.belongs_to_self(o) for _, ring in members)]
print(f"objects without a member: {len(orphans)} of {len(objects)}")

leave(*one)
errors = [error_of(two[0].run_watchers) for _ in range(2)]
print(f"run_watchers after 1 left: {errors[0]}, then {errors[1]}")

if not orphans or None in errors:
    sys.exit("The behaviour has changed: tooz keeps the points of 1 and 11 apart.")
PYTHON
