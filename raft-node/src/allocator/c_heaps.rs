//! Makes the C library keep freed memtables for reuse while there are writes. Otherwise it returns them to the kernel
//! and faults them back in page by page, which costs puts of 100 KiB about 15% of their throughput.

use std::{
    ffi::{c_int, c_void},
    mem,
    sync::{Mutex, OnceLock, PoisonError, atomic::AtomicPtr},
    thread::{self, ThreadId},
};

/// Maximum free memory that the C library keeps at the end of a heap. Unset if it keeps none.
static KEPT_BYTES: OnceLock<c_int> = OnceLock::new();
/// The C library's mmap threshold. It exceeds a memtable's 1 MiB blocks, so those blocks come from the heap and can be
/// reused after they are freed.
const MAPPED_BYTES: c_int = 32 << 20;
/// Heap growth step, so that one system call serves several blocks.
const GROWTH_BYTES: c_int = 4 << 20;
/// Size of an `Anchor`. This is the smallest block for which `free` makes the C library trim the end of a heap.
const ANCHOR_BYTES: usize = 64 << 10;

/// One `Anchor` for each thread that has written to a memtable since memory was last released. Only the Raft, log and
/// apply threads write to memtables.
static ANCHORS: Mutex<Vec<Anchor>> = Mutex::new(Vec::new());

/// Lets each heap keep up to `bytes` of free memory. Must be called before the member's threads are spawned.
pub(super) fn keep_freed_memory(bytes: usize) {
    keep_at_heap_ends(*KEPT_BYTES.get_or_init(|| bytes as c_int));
    // SAFETY: these calls only store settings, and no other thread allocates yet.
    #[allow(unsafe_code)]
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, MAPPED_BYTES);
        libc::mallopt(libc::M_TOP_PAD, GROWTH_BYTES);
    }
}

/// Makes the C library keep freed memory again, and allocates an `Anchor` in the calling thread's heap if it has none.
/// Call this function before writing to a memtable.
pub fn keep_for_writes() {
    let Some(&kept_bytes) = KEPT_BYTES.get() else { return };
    let thread = thread::current().id();
    let mut anchors = ANCHORS.lock().unwrap_or_else(PoisonError::into_inner);
    if anchors.iter().all(|anchor| anchor.thread != thread) {
        keep_at_heap_ends(kept_bytes);
        // SAFETY: the block is never read or written, and its anchor frees it.
        #[allow(unsafe_code)]
        let block = AtomicPtr::new(unsafe { libc::malloc(ANCHOR_BYTES) });
        anchors.push(Anchor { thread, block });
    }
}

/// Returns the free memory of all heaps to the kernel.
pub(super) fn release() {
    let anchors = {
        let mut anchors = ANCHORS.lock().unwrap_or_else(PoisonError::into_inner);
        if !anchors.is_empty() {
            keep_at_heap_ends(GROWTH_BYTES);
        }
        mem::take(&mut *anchors)
    };
    // SAFETY: this only returns unused pages to the kernel, and any thread may call it at any time.
    #[allow(unsafe_code)]
    unsafe {
        libc::malloc_trim(0);
    }
    // Drop the anchors last, because `malloc_trim` coalesces free blocks, which may extend the free end of a heap.
    drop(anchors);
}

/// A block that is allocated in a thread's heap only so that freeing it later trims that heap. `malloc_trim` does not
/// release the free end of a per-thread heap. The C library releases that memory only when a large block of that heap
/// is freed.
struct Anchor {
    thread: ThreadId,
    block: AtomicPtr<c_void>,
}

impl Drop for Anchor {
    fn drop(&mut self) {
        // SAFETY: the pointer came from `malloc`, and this anchor is its only owner.
        #[allow(unsafe_code)]
        unsafe {
            libc::free(*self.block.get_mut());
        }
    }
}

fn keep_at_heap_ends(bytes: c_int) {
    // SAFETY: this stores a number under the C library's lock. A concurrent reader may see either value.
    #[allow(unsafe_code)]
    unsafe {
        libc::mallopt(libc::M_TRIM_THRESHOLD, bytes);
    }
}

#[cfg(test)]
mod tests {
    use std::{env, process::Command};

    use super::*;
    use crate::allocator::tests::is_resident;

    /// Environment variable that marks the test's child process. The test needs its own process because allocator
    /// settings are global.
    const IS_ALONE: &str = "DIPPER_TEST_IS_ALONE";

    #[test]
    fn memory_freed_by_another_thread_stays_resident_until_explicitly_released() {
        if env::var_os(IS_ALONE).is_none() {
            let name = thread::current().name().unwrap().to_owned();
            let mut alone = Command::new(env::current_exe().unwrap());
            let output = alone.args(["--exact", &name]).env(IS_ALONE, "1").output().unwrap();
            let printed = String::from_utf8_lossy(&output.stdout);
            return assert!(printed.contains("ok. 1 passed"), "{printed}");
        }
        keep_freed_memory(64 << 20);
        for burst in 0..2 {
            let fill_and_free = || {
                keep_for_writes();
                // Tests do not use mimalloc, so the C library allocates this vector, just as it allocates a real
                // memtable.
                let memtable = vec![1_u8; 24 << 20];
                std::hint::black_box(&memtable)[20 << 20..].as_ptr().addr()
            };
            let freed = thread::spawn(fill_and_free).join().unwrap();
            assert!(is_resident(freed), "burst {burst} was not kept");
            release();
            assert!(!is_resident(freed), "burst {burst} was not given back");
        }
    }
}
