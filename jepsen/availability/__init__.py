"""Measures what stock clients notice of maintenance and faults. scripts/availability runs it."""
