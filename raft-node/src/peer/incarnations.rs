//! The record of the peers' incarnations, which `handshake` checks.

/// Error for a member that is already recorded with a different incarnation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OtherIncarnation {
    /// The recorded incarnation.
    pub known: [u8; 16],
}

/// Durable record of each member's incarnation.
pub trait Incarnations: Send + 'static {
    /// Durably records `incarnation` for member `id`. Fails if a different incarnation is already recorded.
    fn learn(&mut self, id: u64, incarnation: [u8; 16]) -> Result<(), OtherIncarnation>;
    /// Forgets members that were removed.
    fn forget(&mut self, removed: &[u64]);
    /// Returns all recorded incarnations.
    fn all(&self) -> Vec<[u8; 16]>;
}
