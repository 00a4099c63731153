//! A file on a simulated disk: a durable prefix, and a suffix that is only in the page cache.
//!
//! Sector writes are atomic. After a power loss, each unsynced sector independently has its new or its old content, so
//! writes can be lost, torn or reordered.

/// Size of an atomic disk write, in bytes.
const SECTOR: usize = 512;

#[derive(Clone, Debug, Default)]
pub struct Sectors {
    bytes: Vec<u8>,
    synced: usize,
}

impl Sectors {
    pub fn append(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    pub fn sync(&mut self) {
        self.synced = self.bytes.len();
    }

    pub fn bytes(&self) -> usize {
        self.bytes.len()
    }

    pub fn synced_bytes(&self) -> usize {
        self.synced
    }

    pub fn all(&self) -> &[u8] {
        &self.bytes
    }

    /// Keeps the first `length` bytes.
    pub fn cut(&mut self, length: usize) {
        self.bytes.truncate(length);
        self.synced = self.bytes.len();
    }

    /// Simulates a power loss. `keeps` decides for each unsynced sector whether it survives.
    pub fn lose(&mut self, mut keeps: impl FnMut() -> bool) {
        let mut at = self.synced;
        let mut length = self.synced;
        while at < self.bytes.len() {
            let end = ((at / SECTOR + 1) * SECTOR).min(self.bytes.len());
            if keeps() {
                length = end;
            } else {
                self.bytes[at..end].fill(0);
            }
            at = end;
        }
        self.cut(length);
    }

    /// Flips a random bit within the first `length` synced bytes. Returns `false` if that range is empty.
    pub fn flip(&mut self, length: usize, random: u64) -> bool {
        let length = length.min(self.synced) as u64;
        if length == 0 {
            return false;
        }
        self.bytes[(random % length) as usize] ^= 1 << (random >> 61);
        true
    }

    /// Overwrites one sector with another, within the first `length` synced bytes. Returns whether a sector was
    /// overwritten.
    pub fn misdirect(&mut self, length: usize, random: u64) -> bool {
        let sectors = (length.min(self.synced) / SECTOR) as u64;
        if sectors < 2 {
            return false;
        }
        let from = (random % sectors) as usize * SECTOR;
        let to = ((random >> 32) % sectors) as usize * SECTOR;
        if from == to {
            return false;
        }
        self.bytes.copy_within(from..from + SECTOR, to);
        true
    }
}
