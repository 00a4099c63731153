"""The Python harness of the external suites and the benchmarks."""
