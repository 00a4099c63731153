//! Controls when freed memory returns to the kernel. mimalloc serves Rust, and the C library serves RocksDB.
//!
//! mimalloc does not replace `malloc`, because it then crashes with preloaded libraries such as libfaketime.

mod c_heaps;
mod rust_heaps;

use std::alloc::{GlobalAlloc, Layout};

use host::resources::memory::MemoryBudget;
use mimalloc::MiMalloc;

pub use self::c_heaps::keep_for_writes;

/// Budget below which freed pages are returned immediately. mimalloc otherwise keeps them for 1 s, which saves page
/// faults but holds tens of megabytes under load.
const TIGHT_BUDGET_BYTES: u64 = 256 << 20;

/// The global allocator: mimalloc, which suits small allocations on many threads, with the hook of [`rust_heaps`].
pub struct Allocator;

// SAFETY: every call is passed on to mimalloc unchanged.
#[allow(unsafe_code)]
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        unsafe { MiMalloc.alloc(layout) }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        unsafe { MiMalloc.alloc_zeroed(layout) }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        unsafe { MiMalloc.realloc(block, layout, size) }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        unsafe { MiMalloc.dealloc(block, layout) };
        rust_heaps::release_if_requested();
    }
}

/// Returns retained memory to the kernel. A thread that sleeps returns its own after it wakes. This takes a few
/// milliseconds and makes the next allocations slower, so call it only after a burst.
pub fn release_freed_memory() {
    rust_heaps::request_release();
    c_heaps::release();
}

/// Configures the allocators. Must be called before the member's threads are spawned.
pub fn configure(memory: MemoryBudget) {
    disable_huge_pages();
    if memory.bytes() < TIGHT_BUDGET_BYTES {
        // SAFETY: these calls only store settings, and no other thread allocates yet.
        #[allow(unsafe_code)]
        unsafe {
            libmimalloc_sys::mi_option_set(libmimalloc_sys::mi_option_purge_delay, 0);
            // This is the initial value. Setting it stops the C library from moving large blocks into per-thread heaps.
            libc::mallopt(libc::M_MMAP_THRESHOLD, 128 << 10);
        }
    } else {
        // A flush frees two memtables.
        c_heaps::keep_freed_memory(2 * memory.memtable_bytes());
    }
}

/// A member's memory grows in small steps, and zeroing a 2 MiB page stalls the Raft or apply thread for 1 ms (put p99:
/// 12 ms with huge pages, 8 ms without).
fn disable_huge_pages() {
    // Only a sandbox makes the call fail, and the member works either way.
    let _ = rustix::thread::disable_transparent_huge_pages(true);
    // Otherwise mimalloc returns freed memory only in whole huge pages.
    // SAFETY: this call only stores a setting.
    #[allow(unsafe_code)]
    unsafe {
        libmimalloc_sys::mi_option_set(libmimalloc_sys::mi_option_allow_thp, 0);
    }
}

#[cfg(test)]
mod tests {
    use std::{fs::File, os::unix::fs::FileExt, thread};

    use super::*;

    pub(super) fn is_resident(address: usize) -> bool {
        let mut entry = [0; 8];
        let at = address / rustix::param::page_size() * entry.len();
        let pages = File::open("/proc/self/pagemap").unwrap();
        pages.read_exact_at(&mut entry, at as u64).unwrap();
        u64::from_ne_bytes(entry) >> 63 == 1
    }

    /// Fills and frees a block, and returns the address of its last byte.
    #[allow(unsafe_code)]
    fn use_block(bytes: usize) -> usize {
        let layout = Layout::array::<u8>(bytes).unwrap();
        // SAFETY: the block has this layout, and is not used after it is freed.
        unsafe {
            let block = Allocator.alloc(layout);
            std::hint::black_box(block).write_bytes(1, bytes);
            Allocator.dealloc(block, layout);
            block.addr() + bytes - 1
        }
    }

    #[test]
    fn thread_releases_its_empty_pages_at_the_request_of_another() {
        disable_huge_pages();
        use_block(8);
        let freed = use_block(8 << 10);
        assert!(is_resident(freed), "the page was not kept");
        thread::spawn(rust_heaps::request_release).join().unwrap();
        use_block(8);
        assert!(!is_resident(freed), "the page was not released");
    }
}
