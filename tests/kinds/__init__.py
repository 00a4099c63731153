"""Compares the kinds of things that clients receive from Dipper and from etcd, in maintenance and faults."""
