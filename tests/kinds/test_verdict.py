"""Checks the verdict on lines of probes, with the checked-in record and list of differences."""

import unittest

from . import verdict
from .classify import kinds_of

GO_REFUSAL = "14 there is no connection available"
NODE_END = "9 dipper: this member has ended the stream; open it again"
ACCEPTED = [
    ("lua", "number revision 1000000412"),
    ("lua", "number ID 7587900025069824263"),
    ("go", "empty progress"),
    ("go", "empty compacted"),
    ("go", f"status write {GO_REFUSAL}"),
    ("node", f"status watch {NODE_END}"),
    ("node", "failed read 4 Deadline exceeded after 5.001s,remote_addr=10.1.0.11:2379"),
    ("grpcio", "failed read 14 etcdserver: leader changed"),
]
REPORTED = [
    ("lua", "number revision 1797760804210000"),
    ("go", "number mod_revision 2147483648"),
    ("lua", "wrong-compare"),
    ("go", "empty quiet"),
    ("lua", "empty busy"),
    ("go", f"status watch {NODE_END}"),
    ("go", f"gave-up {NODE_END}"),
    ("grpcio", f"failed write {GO_REFUSAL}"),
    ("node", f"status write {GO_REFUSAL}"),
    ("go", f"failed write {GO_REFUSAL}"),
    ("go", "status watch 14 etcdserver: no leader"),
    ("go", "status read 4 dipper: a new text"),
    ("grpcio", "canceled true true"),
]


def is_reported(library: str, line: str, event: str = "recovery") -> bool:
    sightings = [verdict.Sighting(kind, library, "nginx", event) for kind in kinds_of(library, line.split())]
    return bool(verdict.unexplained(sightings, verdict.read_record(), verdict.read_differences()))


class VerdictTest(unittest.TestCase):
    def test_kinds_of_etcd_and_listed_differences_are_accepted(self) -> None:
        self.assertEqual([case for case in ACCEPTED if is_reported(*case)], [])

    def test_other_kinds_are_reported(self) -> None:
        self.assertEqual([case for case in REPORTED if not is_reported(*case)], [])

    def test_difference_is_limited_to_its_events(self) -> None:
        line = "failed write 14 etcdserver: no leader"
        self.assertFalse(is_reported("grpcio", line, "recovery"))
        self.assertTrue(is_reported("grpcio", line, "rolling-restart"))
