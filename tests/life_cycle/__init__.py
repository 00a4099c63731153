"""The life cycle of a large cluster."""
