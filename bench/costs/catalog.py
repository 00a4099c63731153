"""All scenes, in the order of the table."""

from .scenes import (
    aged,
    auth,
    backups,
    connections,
    copies,
    fixed,
    guard,
    keys,
    large,
    leases,
    locks,
    monitoring,
    objects,
    txn,
    versions,
    watches,
)

SCENES = [
    *fixed.SCENES,
    *keys.SCENES,
    *objects.SCENES,
    *aged.SCENES,
    *versions.SCENES,
    *large.SCENES,
    *txn.SCENES,
    *watches.SCENES,
    *leases.SCENES,
    *locks.SCENES,
    *auth.SCENES,
    *connections.SCENES,
    *copies.SCENES,
    *backups.SCENES,
    *monitoring.SCENES,
    *guard.SCENES,
]
