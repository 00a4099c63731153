//! Makes every thread return its empty mimalloc pages.
//!
//! A thread keeps an empty page for each size class, and the pages that other threads have emptied. Only the thread itself
//! can release them. Every thread frees a block whenever it works, so the allocator passes the request on, and no thread
//! pool or event loop needs a hook.

use std::{
    cell::Cell,
    sync::atomic::{AtomicU64, Ordering},
};

/// Number of requests so far, plus 1.
static REQUESTS: AtomicU64 = AtomicU64::new(1);

thread_local! {
    /// The value of [`REQUESTS`] that this thread has seen, or 0. It has no destructor, so an exiting thread can read it.
    static SEEN: Cell<u64> = const { Cell::new(0) };
}

/// Releases the calling thread's empty pages, and makes each other thread release its own when it next frees a block.
pub(super) fn request_release() {
    REQUESTS.fetch_add(1, Ordering::Relaxed);
    release_if_requested();
}

#[inline]
pub(super) fn release_if_requested() {
    let requests = REQUESTS.load(Ordering::Relaxed);
    if SEEN.get() != requests {
        release(requests);
    }
}

#[cold]
fn release(requests: u64) {
    let is_new_thread = SEEN.replace(requests) == 0;
    if !is_new_thread {
        // SAFETY: this only frees unused pages. It allocates nothing, and mimalloc is not running on this thread.
        #[allow(unsafe_code)]
        unsafe {
            libmimalloc_sys::mi_collect(true);
        }
    }
}
