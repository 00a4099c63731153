"""Tests that every benchmark starts, because CI runs none of them."""

import subprocess
import sys
import unittest
from pathlib import Path


class Scripts(unittest.TestCase):
    def test_every_script_prints_its_usage(self):
        files = Path(__file__).parent.glob("*.py")
        scripts = [file for file in files if "ArgumentParser(" in file.read_text() and not file.name.startswith("test_")]
        self.assertTrue(scripts)
        for script in scripts:
            with self.subTest(script.name):
                done = subprocess.run([sys.executable, "-B", script, "--help"], capture_output=True, text=True, check=False)
                self.assertIn("usage:", done.stdout, done.stderr)
