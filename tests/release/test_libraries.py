"""Tests that packaging refuses a binary that needs more from its host than the manual promises. Needs no root."""

import re
import tempfile
import unittest
from pathlib import Path

from lib.common import REPOSITORY, check_refused, run

PACKAGING = REPOSITORY / "deploy/packaging"
RANDOM_DEVICE = """
#include <iostream>
#include <random>
int main() { std::cout << std::random_device{}(); }
"""
# Debian 12's libstdc++ calls arc4random. This stands in for it, so that the test can fail with any compiler.
ARC4RANDOM = """
#include <cstdint>
#include <cstdio>
extern "C" std::uint32_t arc4random();
int main() { std::printf("%u", arc4random()); }
"""


class Libraries(unittest.TestCase):
    def setUp(self):
        self.work = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def link(self, name, library, version):
        """Returns a program that needs a symbol of `version` in `library`, whichever glibc this system has."""
        script, stand_in, program = self.work / "versions", self.work / "stand-in.so", self.work / name
        script.write_text(f"{version} {{ probe; }};")
        compiler = ["g++", "-nostdlib", "-fPIC", "-x", "c", "-", "-x", "none"]
        run(*compiler, "-shared", f"-Wl,-soname={library},--version-script={script}", "-o", stand_in, stdin="void probe() {}")
        run(*compiler, stand_in, "-o", program, stdin="void probe(); void _start() { probe(); }")
        return program

    def test_packaging_refuses_an_unpromised_need_of_either_binary(self):
        for name, library, version, need in [
            ("dipper", "libc.so.6", "GLIBC_2.35", "GLIBC_2.35 for probe"),
            ("dipperctl", "libm.so.6", "GLIBC_2.100", "GLIBC_2.100 for probe"),
            ("dipper", "libc.so.6", "GLIBC_ABI_DT_RELR", "GLIBC_ABI_DT_RELR"),
            ("dipper", "libgcc_s.so.1", "GCC_14.0.0", "GCC_14.0.0"),
            ("dipperctl", "libstdc++.so.6", "GLIBC_2.3", "libstdc++.so.6"),
            ("dipper", "librocksdb.so.11", "GLIBC_2.3", "librocksdb.so.11"),
        ]:
            with self.subTest(need):
                self.link("dipper", "libc.so.6", "GLIBC_2.2.5")
                self.link("dipperctl", "libc.so.6", "GLIBC_2.2.5")
                self.link(name, library, version)
                packages = self.work / "packages"
                check_refused(lambda to=packages: run(PACKAGING / "package", self.work, to), f"/{name} needs {need}")
                self.assertEqual(list(packages.iterdir()), [])

    def test_limit_is_the_manuals(self):
        manual = "".join(page.read_text() for page in REPOSITORY.glob("docs/**/*.md"))
        (minor,) = set(re.findall(r"glibc\s2\.(\d+)\sor\snewer", manual))
        run(PACKAGING / "check-libraries", self.link("promised", "libc.so.6", f"GLIBC_2.{minor}"))
        newer = self.link("newer", "libc.so.6", f"GLIBC_2.{int(minor) + 1}")
        check_refused(lambda: run(PACKAGING / "check-libraries", newer), "newer needs GLIBC")

    def test_file_that_is_no_binary_is_refused(self):
        check_refused(lambda: run(PACKAGING / "check-libraries", __file__), "cannot read")

    def test_shipped_cxx_runtime_draws_random_numbers_without_glibc_2_36(self):
        run(PACKAGING / "cxx-runtime", "g++", "ar", self.work)
        for source in RANDOM_DEVICE, ARC4RANDOM:
            program = self.work / "program"
            run("g++", "-x", "c++", "-", "-L", self.work, "-o", program, stdin=source)
            self.assertNotIn("arc4random", run("nm", "--dynamic", "--undefined-only", program))
            self.assertGreater(len({run(program) for _ in range(3)}), 1)
