//! Memory: who allocates, and that memory given back is kept for a while.
//!
//! A member under load frees and allocates megabytes a second (entries, frames, the ring, memtables). Both
//! allocators hand freed memory to the kernel at once, which gives it back a moment later, a fault and a zeroed
//! page at a time: a twelfth of a put's CPU.
//!
//! What is kept is given back when a burst of writes is over (`driver/flusher`). That mimalloc is the allocator is said
//! by the binary (`main`).
//!
//! | allocator | serves | kept |
//! |---|---|---|
//! | mimalloc | Rust | freed pages, for [`PURGE_DELAY_MS`] |
//! | the C library's | RocksDB: memtables are most of it | up to [`KEPT_BYTES`] at the end of each thread's heap, while there are writes |
//!
//! Huge pages are declined: a member's memory grows by small pieces, and to clear 2 MiB for the first of them takes
//! a millisecond, in which the raft or apply thread stands still (p99 of a put: 12 ms with them, 8 without).

use std::{
    ffi::{c_int, c_long, c_void},
    mem,
    sync::{Mutex, PoisonError, atomic::AtomicPtr},
    thread::{self, ThreadId},
};

/// Longer than the pause between two batches, short enough that a burst of large requests is soon forgotten.
const PURGE_DELAY_MS: c_long = 1_000;
/// Two full memtables, which is what a flush frees.
const KEPT_BYTES: c_int = 64 << 20;
/// Above a memtable's blocks (a mebibyte), so that they come from the heap and return to it.
const MAPPED_BYTES: c_int = 32 << 20;
/// What the heap grows by: a system call for a few blocks, not for each.
const GROWTH_BYTES: c_int = 4 << 20;
/// The least whose release makes the C library look at the end of a heap.
const ANCHOR_BYTES: usize = 64 << 10;

/// mimalloc's `mi_option_purge_delay`, which its crate does not name.
const PURGE_DELAY: libmimalloc_sys::mi_option_t = 15;

/// One for each thread that has written since memory was given back: at most the raft, the log and the apply thread.
static ANCHORS: Mutex<Vec<Anchor>> = Mutex::new(Vec::new());

/// Sets both up; to be called before there are threads.
pub fn keep_freed_memory() {
    // SAFETY: all of them only store numbers, and no other thread runs yet.
    #[allow(unsafe_code)]
    unsafe {
        libmimalloc_sys::mi_option_set(PURGE_DELAY, PURGE_DELAY_MS);
        for (option, value) in [
            (libc::M_TRIM_THRESHOLD, KEPT_BYTES),
            (libc::M_MMAP_THRESHOLD, MAPPED_BYTES),
            (libc::M_TOP_PAD, GROWTH_BYTES),
        ] {
            libc::mallopt(option, value);
        }
        libc::prctl(libc::PR_SET_THP_DISABLE, 1, 0, 0, 0);
    }
}

/// To be called by a thread before it fills a memtable: freed memory is kept again, and its heap can be found later.
pub fn keep_for_writes() {
    let thread = thread::current().id();
    let mut anchors = ANCHORS.lock().unwrap_or_else(PoisonError::into_inner);
    if anchors.iter().all(|anchor| anchor.thread != thread) {
        keep_at_heap_ends(KEPT_BYTES);
        // SAFETY: the block is never read or written, and its anchor frees it.
        #[allow(unsafe_code)]
        let block = AtomicPtr::new(unsafe { libc::malloc(ANCHOR_BYTES) });
        anchors.push(Anchor { thread, block });
    }
}

/// Gives back all that was kept, whenever and by whomever it was freed. Takes some milliseconds, and what is needed next comes
/// from the kernel again: for when a burst is over.
pub fn give_back_freed_memory() {
    let anchors = {
        let mut anchors = ANCHORS.lock().unwrap_or_else(PoisonError::into_inner);
        keep_at_heap_ends(GROWTH_BYTES);
        mem::take(&mut *anchors)
    };
    // SAFETY: both only give pages without contents back to the kernel, and may be called by any thread at any time.
    #[allow(unsafe_code)]
    unsafe {
        libmimalloc_sys::mi_collect(true);
        libc::malloc_trim(0);
    }
    // Last, because `malloc_trim` joins free blocks, which may make the free end of a heap longer.
    drop(anchors);
}

/// A block in the heap of a thread. `malloc_trim` leaves the free end of such a heap alone: the C library gives it back only
/// at the moment when a large block of that heap is freed. This is that block.
struct Anchor {
    thread: ThreadId,
    block: AtomicPtr<c_void>,
}

impl Drop for Anchor {
    fn drop(&mut self) {
        // SAFETY: it is what `malloc` returned, and nobody else has it.
        #[allow(unsafe_code)]
        unsafe {
            libc::free(*self.block.get_mut());
        }
    }
}

fn keep_at_heap_ends(bytes: c_int) {
    // SAFETY: it stores a number under the lock of the C library, and whoever reads it meanwhile may see either.
    #[allow(unsafe_code)]
    unsafe {
        libc::mallopt(libc::M_TRIM_THRESHOLD, bytes);
    }
}

#[cfg(test)]
mod tests {
    use std::{env, fs::File, os::unix::fs::FileExt, process::Command};

    use super::*;

    /// The allocator is one for the process, so the test runs in a process of its own.
    const IS_ALONE: &str = "DIPPER_TEST_IS_ALONE";

    fn is_resident(address: usize) -> bool {
        let mut entry = [0; 8];
        let at = address / rustix::param::page_size() * entry.len();
        let pages = File::open("/proc/self/pagemap").unwrap();
        pages.read_exact_at(&mut entry, at as u64).unwrap();
        u64::from_ne_bytes(entry) >> 63 == 1
    }

    #[test]
    fn what_another_thread_freed_long_before_is_given_back() {
        if env::var_os(IS_ALONE).is_none() {
            let name = thread::current().name().unwrap().to_owned();
            let mut alone = Command::new(env::current_exe().unwrap());
            let output = alone.args(["--exact", &name]).env(IS_ALONE, "1").output().unwrap();
            let said = String::from_utf8_lossy(&output.stdout);
            return assert!(said.contains("ok. 1 passed"), "{said}");
        }
        keep_freed_memory();
        for burst in 0..2 {
            let fill_and_free = || {
                keep_for_writes();
                // Only the binary has mimalloc: here this comes from the C library, as a memtable does.
                let memtable = vec![1_u8; 24 << 20];
                std::hint::black_box(&memtable)[20 << 20..].as_ptr().addr()
            };
            let freed = thread::spawn(fill_and_free).join().unwrap();
            assert!(is_resident(freed), "burst {burst} was not kept");
            give_back_freed_memory();
            assert!(!is_resident(freed), "burst {burst} was not given back");
        }
    }
}
