//! The errors and checks that both ways to restore share.

use proto::{Error, Reason, node::Custody};

use crate::{engine::Engine, read::view::READ_ONLY, store::writer::Writer};

/// Maximum length of each text for operators.
pub(super) const TEXT_BYTES_MAX: usize = 4096;

/// The error for a step of a restore that is not the latest one, or that was abandoned.
pub const RESTORE_ENDED: Error = Reason::RestoreEnded.error();
pub(super) const OUT_OF_ORDER: Error =
    Error::FailedPrecondition("dipper: this step does not fit the phase of the restore");
pub(super) const BUSY: Error =
    Error::FailedPrecondition("dipper: the cluster is finishing another restore. Wait until it is open");
pub(super) const TEXT_TOO_LONG: Error =
    Error::InvalidArgument("dipper: the description of a restore has more than 4,096 bytes");

/// Fails if a backup must not replace the state. It may replace an unfinished fill, whose source may be lost.
pub(super) fn check_restorable<E: Engine>(writer: &Writer<'_, E>) -> Result<(), Error> {
    let membership = &writer.registry.membership;
    if matches!(membership.recorded_custody(), Custody::Standby | Custody::ClosedForFill) {
        return Err(READ_ONLY);
    }
    if writer
        .registry
        .moved
        .table()
        .moves
        .iter()
        .any(|moved| !moved.is_finished)
    {
        return Err(Error::FailedPrecondition(
            "dipper: a move of prefixes is unfinished. Finish or abandon it first; `dipperctl doctor` has the commands",
        ));
    }
    Ok(())
}
