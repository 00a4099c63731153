"""Tests which tags deploy/packaging/check-tag accepts. Needs no root."""

import shutil
import tempfile
import unittest
from functools import partial
from pathlib import Path

from lib.common import REPOSITORY, check_refused, run

SCRIPT = "deploy/packaging/check-tag"
CHART = "version: 1.2.3\nappVersion: 1.2.3\n"
DATED = "## 1.2.3 (2027-02-28)"


class Tag(unittest.TestCase):
    def check_tag(self, tag="v1.2.3", heading=DATED, chart=CHART):
        root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        (root / "deploy/helm/dipper").mkdir(parents=True)
        (root / "deploy/packaging").mkdir()
        shutil.copy(REPOSITORY / SCRIPT, root / SCRIPT)
        (root / "Cargo.toml").write_text('[workspace.package]\nversion = "1.2.3"\n')
        (root / "deploy/helm/dipper/Chart.yaml").write_text(chart)
        (root / "CHANGELOG.md").write_text(f"# Changelog\n\n{heading}\n\n### New\n\nText.\n\n## 1.2.2 (2027-01-01)\n\nOld.\n")
        return run(root / SCRIPT, tag)

    def test_dated_release_prints_only_its_section(self):
        self.assertEqual(self.check_tag(), "### New\n\nText.\n")

    def test_inconsistent_release_is_refused(self):
        for change, reason in [
            ({"tag": "v1.2.2"}, "the tag must be v1.2.3"),
            ({"tag": "1.2.3"}, "the tag must be v1.2.3"),
            ({"tag": "v1.2.3-rc1"}, "the tag must be v1.2.3"),
            ({"heading": "## 1.2.3 (unreleased)"}, "has no date"),
            ({"heading": "## 1.2.3"}, "has no date"),
            ({"heading": "## 1.2.3 (2027-02-30)"}, "has no date"),
            ({"heading": "## 1.2.30 (2027-02-28)"}, "has no section"),
            ({"chart": "version: 1.2.2\nappVersion: 1.2.3\n"}, "set version"),
            ({"chart": "version: 1.2.3\nappVersion: 1.2.2\n"}, "set appVersion"),
        ]:
            with self.subTest(**change):
                check_refused(partial(self.check_tag, **change), reason)
