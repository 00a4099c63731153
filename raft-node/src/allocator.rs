//! Memory: who allocates, and that memory given back is kept for a while.
//!
//! A member under load frees and allocates megabytes a second (entries, frames, the ring, memtables). Both
//! allocators hand freed memory to the kernel at once, which gives it back a moment later, a fault and a zeroed
//! page at a time: a twelfth of a put's CPU.
//!
//! What is kept is given back when a burst of writes is over (`driver/log`, `driver/flusher`). That mimalloc is the allocator is
//! said by the binary (`main`).
//!
//! | allocator | serves | kept |
//! |---|---|---|
//! | mimalloc | Rust | freed pages, for [`PURGE_DELAY_MS`] |
//! | the C library's | RocksDB: memtables are most of it | up to [`KEPT_BYTES`] at the end of each thread's heap, while there are writes |
//!
//! Huge pages are declined: a member's memory grows by small pieces, and to clear 2 MiB for the first of them takes
//! a millisecond, in which the raft or apply thread stands still (p99 of a put: 12 ms with them, 8 without).

use std::{
    ffi::{c_int, c_long},
    sync::atomic::{AtomicBool, Ordering},
};

/// Longer than the pause between two batches, short enough that a burst of large requests is soon forgotten.
const PURGE_DELAY_MS: c_long = 1_000;
/// Two full memtables, which is what a flush frees.
const KEPT_BYTES: c_int = 64 << 20;
/// Above a memtable's blocks (a mebibyte), so that they come from the heap and return to it.
const MAPPED_BYTES: c_int = 32 << 20;
/// What the heap grows by: a system call for a few blocks, not for each.
const GROWTH_BYTES: c_int = 4 << 20;

/// mimalloc's `mi_option_purge_delay`, which its crate does not name.
const PURGE_DELAY: libmimalloc_sys::mi_option_t = 15;

/// Whether the C library keeps [`KEPT_BYTES`]. Its setting is one for the process, and so is this.
static IS_KEEPING: AtomicBool = AtomicBool::new(true);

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

/// Keeps freed memory again, after [`stop_keeping`]. Costs next to nothing otherwise.
pub fn keep_for_writes() {
    if !IS_KEEPING.swap(true, Ordering::AcqRel) {
        keep_at_heap_ends(KEPT_BYTES);
    }
}

/// To be called before a flush frees the memory of a burst. The C library gives back the end of a thread's heap only at the moment
/// when something in that heap is freed: `malloc_trim` leaves it alone. RocksDB frees memtables on its own threads, even after a
/// flush has returned, so this holds until the next write.
pub fn stop_keeping() {
    keep_at_heap_ends(GROWTH_BYTES);
    IS_KEEPING.store(false, Ordering::Release);
}

/// Runs what frees the memory of a burst, and gives that back with all that was kept before. Takes some milliseconds, and
/// what is needed next comes from the kernel again: for when a burst is over.
pub fn give_back_freed_memory<T>(free: impl FnOnce() -> T) -> T {
    stop_keeping();
    let done = free();
    // SAFETY: both only give pages without contents back to the kernel, and may be called by any thread at any time.
    #[allow(unsafe_code)]
    unsafe {
        libmimalloc_sys::mi_collect(true);
        libc::malloc_trim(0);
    }
    done
}

fn keep_at_heap_ends(bytes: c_int) {
    // SAFETY: it stores a number under the lock of the C library, and whoever reads it meanwhile may see either.
    #[allow(unsafe_code)]
    unsafe {
        libc::mallopt(libc::M_TRIM_THRESHOLD, bytes);
    }
}
