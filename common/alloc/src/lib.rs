//! The allocator of the process: the system's, which also knows for whom each block was allocated.
//!
//! Most of what a connection holds is allocated by libraries: decoded heads, frames, buffers of TLS. So the blocks
//! themselves are counted: nothing is missed, and no code has to say what it keeps.
//!
//! ```text
//!   +-------+----------------------+
//!   | owner | what was asked for   |     8 bytes more a block, or as many as its alignment
//!   +-------+----------------------+
//! ```
//! While code runs for an [`Owner`], the blocks that it allocates are the owner's, until they are freed, wherever that is. What comes
//! and goes meanwhile is added up in the thread: no atomic for each block.
//!
//! A thread that handles secrets has each of its blocks wiped before the memory is used for anything else: libraries for HTTP and gRPC
//! leave what they have read in the buffers that they free. The lowest bit of the owner says so.

#![allow(unsafe_code, reason = "implements GlobalAlloc; each block states its invariant")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::mem::MaybeUninit;
use std::ptr::{self, NonNull};
use std::sync::atomic::{AtomicIsize, Ordering, fence};

use zeroize::Zeroize;

/// To be the `#[global_allocator]`. Without it every owner holds nothing.
pub struct AccountingAllocator;

/// An owner of memory, such as a connection.
pub struct MemoryOwner(NonNull<ByteCounter>);

/// The bytes of an owner's blocks. It lives as long as the owner or any of its blocks, which name it.
struct ByteCounter(AtomicIsize);

/// Added to a count while its owner lives, so that only a count without owner and blocks is zero.
const OWNER_BIAS: isize = isize::MAX / 2;

/// The owner for which the thread runs, and by how many bytes that owner's blocks have grown since.
struct ThreadState {
    owner: Cell<*const ByteCounter>,
    pending: Cell<isize>,
    /// [`WIPED`] if the thread's blocks are wiped when they are freed.
    tag: Cell<usize>,
}

/// The bit in front of a block that has to be wiped. A [`Count`] is aligned, so its address has room for it.
const WIPE_TAG: usize = 1;

thread_local! {
    // Made at compile time and never dropped, so it can be used at any moment of the thread, and needs no memory itself.
    static THREAD_STATE: ThreadState = const { ThreadState { owner: Cell::new(ptr::null()), pending: Cell::new(0), tag: Cell::new(0) } };
}

/// Has every block wiped that this thread allocates from now on, when it is freed, wherever that is.
pub fn enable_wipe_on_free() {
    THREAD_STATE.with(|state| state.tag.set(WIPE_TAG));
}

/// Runs code and has every block wiped that it allocates, when it is freed, wherever that is.
pub fn with_wipe_on_free<T>(f: impl FnOnce() -> T) -> T {
    /// The mark that the thread goes back to when this is dropped, also by a panic.
    struct RestoreGuard(usize);
    impl Drop for RestoreGuard {
        fn drop(&mut self) {
            THREAD_STATE.with(|state| state.tag.set(self.0));
        }
    }
    let _guard = RestoreGuard(THREAD_STATE.with(|state| state.tag.replace(WIPE_TAG)));
    f()
}

impl MemoryOwner {
    /// An owner that holds nothing yet.
    #[must_use]
    pub fn new() -> Self {
        Self(NonNull::from(Box::leak(Box::new(ByteCounter(AtomicIsize::new(OWNER_BIAS))))))
    }

    /// How much it holds now.
    #[must_use]
    pub fn bytes(&self) -> usize {
        // SAFETY: the count lives as long as the owner.
        let committed = unsafe { self.0.as_ref() }.0.load(Ordering::Relaxed) - OWNER_BIAS;
        let pending = THREAD_STATE.with(|state| if ptr::eq(state.owner.get(), self.0.as_ptr()) { state.pending.get() } else { 0 });
        usize::try_from(committed + pending).unwrap_or(0)
    }

    /// Runs code whose blocks are the owner's.
    pub fn run<T>(&self, f: impl FnOnce() -> T) -> T {
        // SAFETY: the owner is borrowed until the call returns.
        unsafe { run_with_owner(self.0.as_ptr(), f) }
    }

    /// Runs code whose blocks have no owner, whatever owner the thread runs for.
    pub fn run_unowned<T>(f: impl FnOnce() -> T) -> T {
        // SAFETY: null names no owner, so none has to live.
        unsafe { run_with_owner(ptr::null(), f) }
    }
}

impl Default for MemoryOwner {
    fn default() -> Self {
        Self::new()
    }
}

impl Drop for MemoryOwner {
    fn drop(&mut self) {
        // SAFETY: what is taken was added in `new`, and nothing uses the count for this owner after it.
        unsafe { commit_delta(self.0.as_ptr(), -OWNER_BIAS) };
    }
}

/// Runs code for `owner`; null: for none.
///
/// # Safety
/// `owner` is null or the count of an owner that lives until this returns.
unsafe fn run_with_owner<T>(owner: *const ByteCounter, f: impl FnOnce() -> T) -> T {
    /// The owner that the thread goes back to when this is dropped, also by a panic.
    struct RestoreGuard(*const ByteCounter);
    impl Drop for RestoreGuard {
        fn drop(&mut self) {
            // SAFETY: the call for the owner before still runs, and that owner lives until it returns.
            unsafe { swap_owner(self.0) };
        }
    }
    // SAFETY: the owner lives until `Before` is dropped, which ends its turn.
    let _guard = RestoreGuard(unsafe { swap_owner(owner) });
    f()
}

/// Lets the thread run for `owner`, or for none if null. Returns the owner before.
///
/// # Safety
/// `owner` is null or the count of an owner that lives until the next call.
unsafe fn swap_owner(owner: *const ByteCounter) -> *const ByteCounter {
    let (previous, pending) = THREAD_STATE.with(|state| (state.owner.replace(owner), state.pending.take()));
    // SAFETY: `before` is null, or its owner lives until this call, as it was promised.
    unsafe { commit_delta(previous, pending) };
    previous
}

/// Notes that blocks of `owner` have grown.
///
/// # Safety
/// `owner` is null, or a count that lives because of its owner or of a block that is part of it.
unsafe fn record_delta(owner: *const ByteCounter, delta: isize) {
    let is_current = THREAD_STATE.with(|state| {
        let is_current = ptr::eq(state.owner.get(), owner);
        if is_current {
            state.pending.set(state.pending.get().wrapping_add(delta));
        }
        is_current
    });
    if !is_current {
        // SAFETY: as this function's.
        unsafe { commit_delta(owner, delta) };
    }
}

/// Adds to a count, and frees it when nothing is left of it.
///
/// # Safety
/// As [`note`].
unsafe fn commit_delta(owner: *const ByteCounter, delta: isize) {
    if owner.is_null() || delta == 0 {
        return;
    }
    // SAFETY: the count lives, see above.
    let previous = unsafe { &*owner }.0.fetch_add(delta, Ordering::Release);
    if previous.wrapping_add(delta) == 0 {
        // As `Arc` does: every other use of the count comes before its end.
        fence(Ordering::Acquire);
        // SAFETY: made by `Box` in `Owner::new`; zero means that neither the owner nor a block names it any more.
        drop(unsafe { Box::from_raw(owner.cast_mut()) });
    }
}

/// What stands before a block, so that it is still aligned.
fn header_len(layout: Layout) -> usize {
    layout.align().max(size_of::<*const ByteCounter>())
}

/// The block of the system for what was asked for; `None` when there is none so large.
fn outer_layout(layout: Layout, size: usize) -> Option<Layout> {
    Layout::from_size_align(size.checked_add(header_len(layout))?, header_len(layout)).ok()
}

/// The size of a layout as a signed number, which always has room for it.
fn signed(size: usize) -> isize {
    isize::try_from(size).unwrap_or(isize::MAX)
}

/// The owner of a block, and whether the block has to be wiped.
///
/// # Safety
/// `start` is the beginning of a block for which [`begin`] has run.
unsafe fn read_header(start: *mut u8) -> (*const ByteCounter, bool) {
    // SAFETY: `begin` has written it there.
    let tagged = unsafe { start.cast::<*const ByteCounter>().read() };
    (tagged.map_addr(|address| address & !WIPE_TAG), tagged.addr() & WIPE_TAG != 0)
}

/// Overwrites a block, which need not have been written wholly before.
///
/// # Safety
/// `start` is the beginning of a block of `size` bytes that nobody else looks at.
unsafe fn wipe(start: *mut u8, size: usize) {
    // SAFETY: as the caller says; bytes that may be uninitialised are all that the slice promises.
    unsafe { std::slice::from_raw_parts_mut(start.cast::<MaybeUninit<u8>>(), size) }.zeroize();
}

/// Moves a block that has to be wiped: the system's allocator would leave its old place as it was.
///
/// # Safety
/// `start` is the beginning of a block of the layout `before`, and `after` has room for a pointer.
unsafe fn realloc_wiped(start: *mut u8, old_layout: Layout, new_layout: Layout) -> *mut u8 {
    // SAFETY: the layout is larger than nothing. The new block is as long as what is copied, and another one than the old, which
    // belongs to the caller until it is freed here.
    unsafe {
        let moved = System.alloc(new_layout);
        if !moved.is_null() {
            ptr::copy_nonoverlapping(start, moved, old_layout.size().min(new_layout.size()));
            wipe(start, old_layout.size());
            System.dealloc(start, old_layout);
        }
        moved
    }
}

/// Writes the owner in front of a new block. Returns the part that was asked for, or null when there is no block.
///
/// # Safety
/// `start` is null or a new block of this layout, which is that of [`whole`] for `asked`.
unsafe fn init_block(start: *mut u8, outer: Layout, layout: Layout) -> *mut u8 {
    if start.is_null() {
        return start;
    }
    let (owner, tag) = THREAD_STATE.with(|state| (state.owner.get(), state.tag.get()));
    // SAFETY: the block has room for a pointer in front of what was asked for, and is aligned for one. The thread runs for
    // `owner`, so that lives.
    unsafe {
        start.cast::<*const ByteCounter>().write(owner.map_addr(|address| address | tag));
        record_delta(owner, signed(outer.size()));
        start.add(header_len(layout))
    }
}

// SAFETY: blocks are those of the system's allocator, asked for with room and alignment for the owner in front. Nothing here panics.
unsafe impl GlobalAlloc for AccountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let Some(outer) = outer_layout(layout, layout.size()) else { return ptr::null_mut() };
        // SAFETY: the layout is larger than nothing, and the block is new.
        unsafe { init_block(System.alloc(outer), outer, layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        let Some(outer) = outer_layout(layout, layout.size()) else { return ptr::null_mut() };
        // SAFETY: as above.
        unsafe { init_block(System.alloc_zeroed(outer), outer, layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        let Some(outer) = outer_layout(layout, layout.size()) else { return };
        // SAFETY: the caller names a block of ours with the layout that it asked for, so `begin` made it with this layout and
        // wrote its owner in front. That lives while the block does, and is not looked at after it is noted.
        unsafe {
            let start = block.sub(header_len(layout));
            let (owner, is_wiped) = read_header(start);
            if is_wiped {
                wipe(start, outer.size());
            }
            System.dealloc(start, outer);
            record_delta(owner, -signed(outer.size()));
        }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        let (Some(old_layout), Some(new_layout)) = (outer_layout(layout, layout.size()), outer_layout(layout, size)) else {
            return ptr::null_mut();
        };
        // SAFETY: as in `dealloc`; the owner moves with the block.
        unsafe {
            let start = block.sub(header_len(layout));
            let (owner, is_wiped) = read_header(start);
            let start =
                if is_wiped { realloc_wiped(start, old_layout, new_layout) } else { System.realloc(start, old_layout, new_layout.size()) };
            if start.is_null() {
                return start;
            }
            record_delta(owner, signed(new_layout.size()) - signed(old_layout.size()));
            start.add(header_len(layout))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What `owner` holds more than its own few bytes.
    fn holds_about(owner: &MemoryOwner, bytes: usize) -> bool {
        (bytes..bytes + 200).contains(&owner.bytes())
    }

    #[test]
    fn charges_block_to_owner_until_freed() {
        let (one, other) = (MemoryOwner::new(), MemoryOwner::new());
        let mut block = one.run(|| {
            let freed = vec![0_u8; 5000];
            assert!(holds_about(&one, 5000), "{}", one.bytes());
            drop(freed);
            vec![1_u8; 1000]
        });
        assert!(holds_about(&one, 1000) && other.bytes() == 0);
        other.run(|| block.reserve_exact(9000));
        assert!(holds_about(&one, 10_000) && other.bytes() == 0, "it grows for its owner");
        std::thread::spawn(move || drop(block)).join().expect("no panic");
        assert_eq!((one.bytes(), other.bytes()), (0, 0));
    }

    #[test]
    fn restores_outer_owner_after_panic() {
        let (outer, inner) = (MemoryOwner::new(), MemoryOwner::new());
        let held = outer.run(|| {
            let first = vec![0_u8; 1000];
            let panicked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
                inner.run(|| -> Vec<u8> { std::panic::resume_unwind(Box::new(vec![0_u8; 3000])) })
            }));
            assert!(holds_about(&inner, 3000), "{}", inner.bytes());
            let unowned = MemoryOwner::run_unowned(|| vec![0_u8; 5000]);
            (first, panicked, vec![0_u8; 1000], unowned)
        });
        assert!(holds_about(&outer, 2000), "{}", outer.bytes());
        drop(held);
        assert_eq!((outer.bytes(), inner.bytes()), (0, 0));
    }

    #[test]
    fn wipes_on_free_and_realloc() {
        /// A block that was freed may be looked at through the system's allocator alone, so this looks at what `realloc` and
        /// `dealloc` leave behind: the next block of the same size, which is most often the same one.
        fn count_leftover(secret: u8) -> usize {
            let mut count = 0;
            for _ in 0..100 {
                let block = vec![secret; 3000];
                drop(block);
                let next: Vec<MaybeUninit<u8>> = Vec::with_capacity(3000);
                // Not the first bytes: the system's allocator keeps pointers there, whose bytes may be any.
                // SAFETY: only a test reads memory that nobody has written since: the block is this long, and volatile reads of
                // bytes have no other demands.
                count += (32..2900)
                    .filter(|index| unsafe { next.as_ptr().add(*index).cast::<u8>().read_volatile() } == secret)
                    .count();
            }
            count
        }
        let unwiped = std::thread::spawn(|| count_leftover(0xa7)).join().expect("no panic");
        assert!(unwiped > 100_000, "the control: the allocator leaves what was there ({unwiped})");
        let wiped = std::thread::spawn(|| {
            enable_wipe_on_free();
            let mut grown = vec![0xb6_u8; 100];
            for _ in 0..100 {
                grown.extend_from_slice(&[0xb6; 100]);
            }
            assert!(grown.iter().all(|byte| *byte == 0xb6), "what moves stays as it is");
            drop(grown);
            count_leftover(0xb6)
        });
        assert_eq!(wiped.join().expect("no panic"), 0);
        let within = std::thread::spawn(|| (super::with_wipe_on_free(|| count_leftover(0xc5)), count_leftover(0xd4)));
        let (within, after) = within.join().expect("no panic");
        assert!(within == 0 && after > 100_000, "{within} and {after}");
    }

    #[test]
    fn blocks_may_outlive_their_owner() {
        let owner = MemoryOwner::new();
        let mut blocks: Vec<_> = owner.run(|| (1..100_usize).map(|size| vec![7_u8; size * 10]).collect());
        drop(owner);
        blocks.iter_mut().for_each(|block| block.resize(4000, 7));
        assert!(blocks.iter().all(|block| block.iter().all(|byte| *byte == 7)));
    }

    #[test]
    fn honors_alignment_and_zeroing() {
        #[repr(align(256))]
        struct Wide([u8; 300]);
        #[repr(align(16))]
        struct Double(u64, u64);
        let owner = MemoryOwner::new();
        owner.run(|| {
            for n in 0..50_u8 {
                let (wide, double) = (Box::new(Wide([n; 300])), Box::new(Double(1, 2)));
                assert!(ptr::from_ref(&*wide).addr() % 256 == 0 && ptr::from_ref(&*double).addr() % 16 == 0);
                assert!(wide.0.iter().all(|byte| *byte == n) && double.0 + double.1 == 3);
                assert!(vec![0_u64; 1000].iter().all(|word| *word == 0));
            }
        });
        assert_eq!(owner.bytes(), 0);
    }
}
