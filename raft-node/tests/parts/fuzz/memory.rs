//! Limits the memory that a parser allocates. The counters are per thread, so other tests do not affect them.

use std::{
    alloc::{GlobalAlloc, Layout, System},
    cell::Cell,
};

/// The memory that a parser may use: a fixed amount, plus a multiple of the size of its input.
#[derive(Clone, Copy, Debug)]
pub struct Limit {
    pub fixed_bytes: usize,
    pub factor: usize,
}

impl Limit {
    /// Runs `parse`, and panics if it ever holds more memory than the limit for `input`.
    #[track_caller]
    pub fn peak<T>(self, input: &[u8], parse: impl FnOnce() -> T) -> T {
        let (parsed, usage) = measure(parse);
        self.check(input, usage.peak);
        parsed
    }

    /// Like [`Self::peak`], but freed memory counts too. This also detects a parser that copies its input repeatedly.
    #[track_caller]
    pub fn total<T>(self, input: &[u8], parse: impl FnOnce() -> T) -> T {
        let (parsed, usage) = measure(parse);
        self.check(input, usage.total);
        parsed
    }

    #[track_caller]
    fn check(self, input: &[u8], bytes: usize) {
        assert!(
            bytes <= self.fixed_bytes + self.factor * input.len(),
            "allocated {bytes} bytes for an input of {}, which exceeds {self:?}",
            input.len()
        );
    }
}

#[derive(Clone, Copy)]
struct Usage {
    held: usize,
    peak: usize,
    total: usize,
}

const UNUSED: Usage = Usage {
    held: 0,
    peak: 0,
    total: 0,
};

thread_local! {
    static USAGE: Cell<Usage> = const { Cell::new(UNUSED) };
}

fn measure<T>(parse: impl FnOnce() -> T) -> (T, Usage) {
    USAGE.set(UNUSED);
    (parse(), USAGE.get())
}

fn record(freed: usize, allocated: usize) {
    let Usage { held, peak, total } = USAGE.get();
    let held = held.saturating_sub(freed).saturating_add(allocated);
    USAGE.set(Usage {
        held,
        peak: peak.max(held),
        total: total.saturating_add(allocated),
    });
}

struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

// SAFETY: every call is passed to the system's allocator unchanged, and `record` does not allocate.
#[allow(unsafe_code)]
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        record(0, layout.size());
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        record(0, layout.size());
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        record(layout.size(), size);
        unsafe { System.realloc(block, layout, size) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        record(layout.size(), 0);
        unsafe { System.dealloc(block, layout) }
    }
}

#[test]
fn limits_detect_large_and_repeated_allocations() {
    let limit = Limit {
        fixed_bytes: 100,
        factor: 10,
    };
    let allocate = |bytes: usize| drop(std::hint::black_box(vec![0_u8; bytes]));
    let twice = || (allocate(200), allocate(200));
    limit.peak(&[0; 10], twice);
    assert!(std::panic::catch_unwind(|| limit.peak(&[0; 10], || allocate(201))).is_err());
    assert!(std::panic::catch_unwind(|| limit.total(&[0; 10], twice)).is_err());
}
