"""etcd's robustness tests on real members under our faults. README.md describes the method."""
