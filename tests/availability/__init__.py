"""Measures what stock clients notice of maintenance and faults. tests/availability/run runs it."""
