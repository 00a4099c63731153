"""Runs the commands of the manual on emulated hosts."""
