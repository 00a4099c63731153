//! The steps that a plan consists of.

/// An action of an operator. The first field is the index of a host, unless stated otherwise. A step that changes
/// a volume kills the member first, and leaves it stopped.
#[derive(Clone, Debug)]
pub enum Step {
    Start(usize),
    Kill(usize),
    /// Sends SIGTERM.
    Stop(usize),
    /// Lets this many milliseconds pass.
    Wait(u64),
    Wipe(usize, Volumes),
    /// Hides volumes behind empty directories.
    Unmount(usize, Volumes),
    /// Brings the hidden volumes back, which hides what was written in their place.
    Remount(usize),
    Snapshot(usize),
    /// Restores the snapshot that has this many newer ones, or the oldest.
    Restore(usize, Volumes, usize),
    Damage(usize, File),
    /// Changes the volumes while the member runs, and then stops it.
    Intrude(usize, Intrusion),
    /// Restores all members from the snapshot file of the new cluster, and waits until they are whole.
    RestoreBackup,
    /// Ends the incident: follows doctor until the cluster is whole.
    Settle,
    /// Replaces the member's volumes with empty ones, except that the last holds the files of another owner.
    MountForeign(usize),
    /// Adds `--force-new-cluster`, and never removes it.
    Force(usize),
    /// Kills the member. Its host returns only after the cluster has a leader again.
    GiveUp(usize),
    /// Writes a wrong list.
    Mistype(usize, Typo),
    /// Writes the correct list.
    Declare(usize),
    /// Decides that the cluster should consist of this many hosts. It changes no list.
    Resize(usize),
    /// Gives the member a new peer URL. It changes no list.
    Move(usize),
    /// Kills the member this many milliseconds after it has logged the event, or after a few seconds.
    KillAt(usize, Event, u64),
    /// Runs copies of all members at other addresses for a few seconds.
    Rehearse {
        has_own_secret: bool,
    },
}

/// A change to the volumes of a running member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Intrusion {
    /// Hides them behind their last snapshot for a while.
    MountOver,
    /// Moves them away for a while.
    Move,
    /// Deletes their files, and copies the last snapshot in.
    Restore,
}

/// A selection of a member's volumes. Without `--wal-dir`, each selects the only volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Volumes {
    All,
    Data,
    Wal,
}

/// A file to overwrite.
#[derive(Clone, Copy, Debug)]
pub enum File {
    StateManifest,
    LogManifest,
    Format,
}

/// A mistake in the list of members. The field is the host whose item is wrong.
#[derive(Clone, Copy, Debug)]
pub enum Typo {
    /// An item lacks its `=`, so the list is invalid.
    Syntax(usize),
    Port(usize),
    Omit(usize),
    /// All other items are missing.
    Only(usize),
}

/// A moment in a repair or a shrink.
#[derive(Clone, Copy, Debug)]
pub enum Event {
    FoundDamage,
    SetAside,
    Joining,
    Dismissed,
}
