"""Tests that large.py sizes its runs to the disk, and that its checks reject incomplete data."""

import contextlib
import io
import json
import unittest
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import large
from lib.common import Failure
from lib.members import Member, Members

PODS = 100


class FakeMember(Member):
    def __init__(self, name, count=PODS, checksum=7):
        super().__init__(name, "", "")
        self.response = {"header": {"revision": "9"}, "count": str(count), "hash": checksum}

    def call(self, *_, **__):
        return self.response

    def is_leader(self):
        return self.name == "m0"


def run_with(last_member):
    cluster = Members([FakeMember("m0"), FakeMember("m1"), last_member], Path("unused"))
    cluster.processes = {member: SimpleNamespace(poll=lambda: None) for member in cluster.members}
    return large.Run(cluster, "dipperctl", "clientv3", PODS, backup_revision=9)


class LargeTest(unittest.TestCase):
    def fitting_size(self, wanted, free_gb):
        output = io.StringIO()
        with mock.patch("shutil.disk_usage", return_value=SimpleNamespace(free=free_gb * 1e9)), contextlib.redirect_stdout(output):
            return large.fitting_size("dipper", wanted), output.getvalue()

    def test_size_shrinks_to_the_disk_and_says_so(self):
        self.assertEqual(self.fitting_size(30, 100), (30, ""))
        size, message = self.fitting_size(30, 65)
        self.assertEqual(size, 20)
        self.assertIn("Measuring 20 GB instead", message)
        with self.assertRaisesRegex(Failure, "Set TMPDIR"):
            self.fitting_size(3, 5)

    def test_incomplete_member_fails(self):
        large.verify_members(run_with(FakeMember("m2")))
        with self.assertRaisesRegex(Failure, "m2 has 99 of 100 pods"):
            large.verify_members(run_with(FakeMember("m2", count=99)))
        with self.assertRaisesRegex(Failure, "hashes at revision 9 differ"):
            large.verify_members(run_with(FakeMember("m2", checksum=8)))

    def test_incomplete_or_stale_backup_fails(self):
        def verify(keys, revision):
            with mock.patch("large.run", return_value=json.dumps({"totalKey": keys, "revision": revision})):
                large.verify_backup(run_with(FakeMember("m2")))

        verify(PODS, 9)
        with self.assertRaisesRegex(Failure, "99 of 100 pods"):
            verify(99, 9)
        with self.assertRaisesRegex(Failure, "revision 8, below 9"):
            verify(PODS, 8)

    def test_incomplete_list_fails(self):
        listed = SimpleNamespace(stdout=json.dumps({"operations": 99}))
        with mock.patch("subprocess.run", return_value=listed), self.assertRaisesRegex(Failure, "99 of 100 pods"):
            large.list_cold(run_with(FakeMember("m2")))()
