"""The test of the arm64 build. tests/arm64/run runs it."""
