"""Tests the alerts and doctor against real faults, and against unusual but healthy clusters."""
