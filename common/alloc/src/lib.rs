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
pub struct Allocator;

/// An owner of memory, such as a connection.
pub struct Owner(NonNull<Count>);

/// The bytes of an owner's blocks. It lives as long as the owner or any of its blocks, which name it.
struct Count(AtomicIsize);

/// Added to a count while its owner lives, so that only a count without owner and blocks is zero.
const ALIVE: isize = isize::MAX / 2;

/// The owner for which the thread runs, and by how many bytes that owner's blocks have grown since.
struct Now {
    owner: Cell<*const Count>,
    grown: Cell<isize>,
    /// [`WIPED`] if the thread's blocks are wiped when they are freed.
    mark: Cell<usize>,
}

/// The bit in front of a block that has to be wiped. A [`Count`] is aligned, so its address has room for it.
const WIPED: usize = 1;

thread_local! {
    // Made at compile time and never dropped, so it can be used at any moment of the thread, and needs no memory itself.
    static NOW: Now = const { Now { owner: Cell::new(ptr::null()), grown: Cell::new(0), mark: Cell::new(0) } };
}

/// Has every block wiped that this thread allocates from now on, when it is freed, wherever that is.
pub fn wipe_blocks_of_this_thread() {
    NOW.with(|now| now.mark.set(WIPED));
}

/// Runs code and has every block wiped that it allocates, when it is freed, wherever that is.
pub fn wiped<T>(code: impl FnOnce() -> T) -> T {
    /// The mark that the thread goes back to when this is dropped, also by a panic.
    struct Before(usize);
    impl Drop for Before {
        fn drop(&mut self) {
            NOW.with(|now| now.mark.set(self.0));
        }
    }
    let _before = Before(NOW.with(|now| now.mark.replace(WIPED)));
    code()
}

impl Owner {
    /// An owner that holds nothing yet.
    #[must_use]
    pub fn new() -> Self {
        Self(NonNull::from(Box::leak(Box::new(Count(AtomicIsize::new(ALIVE))))))
    }

    /// How much it holds now.
    #[must_use]
    pub fn bytes(&self) -> usize {
        // SAFETY: the count lives as long as the owner.
        let settled = unsafe { self.0.as_ref() }.0.load(Ordering::Relaxed) - ALIVE;
        let grown = NOW.with(|now| if ptr::eq(now.owner.get(), self.0.as_ptr()) { now.grown.get() } else { 0 });
        usize::try_from(settled + grown).unwrap_or(0)
    }

    /// Runs code whose blocks are the owner's.
    pub fn run<T>(&self, code: impl FnOnce() -> T) -> T {
        // SAFETY: the owner is borrowed until the call returns.
        unsafe { run_for(self.0.as_ptr(), code) }
    }

    /// Runs code whose blocks have no owner, whatever owner the thread runs for.
    pub fn run_for_nobody<T>(code: impl FnOnce() -> T) -> T {
        // SAFETY: null names no owner, so none has to live.
        unsafe { run_for(ptr::null(), code) }
    }
}

impl Default for Owner {
    fn default() -> Self {
        Self::new()
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        // SAFETY: what is taken was added in `new`, and nothing uses the count for this owner after it.
        unsafe { settle(self.0.as_ptr(), -ALIVE) };
    }
}

/// Runs code for `owner`; null: for none.
///
/// # Safety
/// `owner` is null or the count of an owner that lives until this returns.
unsafe fn run_for<T>(owner: *const Count, code: impl FnOnce() -> T) -> T {
    /// The owner that the thread goes back to when this is dropped, also by a panic.
    struct Before(*const Count);
    impl Drop for Before {
        fn drop(&mut self) {
            // SAFETY: the call for the owner before still runs, and that owner lives until it returns.
            unsafe { change_to(self.0) };
        }
    }
    // SAFETY: the owner lives until `Before` is dropped, which ends its turn.
    let _before = Before(unsafe { change_to(owner) });
    code()
}

/// Lets the thread run for `owner`, or for none if null. Returns the owner before.
///
/// # Safety
/// `owner` is null or the count of an owner that lives until the next call.
unsafe fn change_to(owner: *const Count) -> *const Count {
    let (before, grown) = NOW.with(|now| (now.owner.replace(owner), now.grown.take()));
    // SAFETY: `before` is null, or its owner lives until this call, as it was promised.
    unsafe { settle(before, grown) };
    before
}

/// Notes that blocks of `owner` have grown.
///
/// # Safety
/// `owner` is null, or a count that lives because of its owner or of a block that is part of it.
unsafe fn note(owner: *const Count, by: isize) {
    let is_now = NOW.with(|now| {
        let is_now = ptr::eq(now.owner.get(), owner);
        if is_now {
            now.grown.set(now.grown.get().wrapping_add(by));
        }
        is_now
    });
    if !is_now {
        // SAFETY: as this function's.
        unsafe { settle(owner, by) };
    }
}

/// Adds to a count, and frees it when nothing is left of it.
///
/// # Safety
/// As [`note`].
unsafe fn settle(owner: *const Count, by: isize) {
    if owner.is_null() || by == 0 {
        return;
    }
    // SAFETY: the count lives, see above.
    let before = unsafe { &*owner }.0.fetch_add(by, Ordering::Release);
    if before.wrapping_add(by) == 0 {
        // As `Arc` does: every other use of the count comes before its end.
        fence(Ordering::Acquire);
        // SAFETY: made by `Box` in `Owner::new`; zero means that neither the owner nor a block names it any more.
        drop(unsafe { Box::from_raw(owner.cast_mut()) });
    }
}

/// What stands before a block, so that it is still aligned.
fn ahead(asked: Layout) -> usize {
    asked.align().max(size_of::<*const Count>())
}

/// The block of the system for what was asked for; `None` when there is none so large.
fn whole(asked: Layout, size: usize) -> Option<Layout> {
    Layout::from_size_align(size.checked_add(ahead(asked))?, ahead(asked)).ok()
}

/// The size of a layout as a signed number, which always has room for it.
fn signed(size: usize) -> isize {
    isize::try_from(size).unwrap_or(isize::MAX)
}

/// The owner of a block, and whether the block has to be wiped.
///
/// # Safety
/// `start` is the beginning of a block for which [`begin`] has run.
unsafe fn marked(start: *mut u8) -> (*const Count, bool) {
    // SAFETY: `begin` has written it there.
    let marked = unsafe { start.cast::<*const Count>().read() };
    (marked.map_addr(|address| address & !WIPED), marked.addr() & WIPED != 0)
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
unsafe fn move_wiped(start: *mut u8, before: Layout, after: Layout) -> *mut u8 {
    // SAFETY: the layout is larger than nothing. The new block is as long as what is copied, and another one than the old, which
    // belongs to the caller until it is freed here.
    unsafe {
        let moved = System.alloc(after);
        if !moved.is_null() {
            ptr::copy_nonoverlapping(start, moved, before.size().min(after.size()));
            wipe(start, before.size());
            System.dealloc(start, before);
        }
        moved
    }
}

/// Writes the owner in front of a new block. Returns the part that was asked for, or null when there is no block.
///
/// # Safety
/// `start` is null or a new block of this layout, which is that of [`whole`] for `asked`.
unsafe fn begin(start: *mut u8, whole: Layout, asked: Layout) -> *mut u8 {
    if start.is_null() {
        return start;
    }
    let (owner, mark) = NOW.with(|now| (now.owner.get(), now.mark.get()));
    // SAFETY: the block has room for a pointer in front of what was asked for, and is aligned for one. The thread runs for
    // `owner`, so that lives.
    unsafe {
        start.cast::<*const Count>().write(owner.map_addr(|address| address | mark));
        note(owner, signed(whole.size()));
        start.add(ahead(asked))
    }
}

// SAFETY: blocks are those of the system's allocator, asked for with room and alignment for the owner in front. Nothing here panics.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, asked: Layout) -> *mut u8 {
        let Some(whole) = whole(asked, asked.size()) else { return ptr::null_mut() };
        // SAFETY: the layout is larger than nothing, and the block is new.
        unsafe { begin(System.alloc(whole), whole, asked) }
    }

    unsafe fn alloc_zeroed(&self, asked: Layout) -> *mut u8 {
        let Some(whole) = whole(asked, asked.size()) else { return ptr::null_mut() };
        // SAFETY: as above.
        unsafe { begin(System.alloc_zeroed(whole), whole, asked) }
    }

    unsafe fn dealloc(&self, block: *mut u8, asked: Layout) {
        let Some(whole) = whole(asked, asked.size()) else { return };
        // SAFETY: the caller names a block of ours with the layout that it asked for, so `begin` made it with this layout and
        // wrote its owner in front. That lives while the block does, and is not looked at after it is noted.
        unsafe {
            let start = block.sub(ahead(asked));
            let (owner, is_wiped) = marked(start);
            if is_wiped {
                wipe(start, whole.size());
            }
            System.dealloc(start, whole);
            note(owner, -signed(whole.size()));
        }
    }

    unsafe fn realloc(&self, block: *mut u8, asked: Layout, size: usize) -> *mut u8 {
        let (Some(before), Some(after)) = (whole(asked, asked.size()), whole(asked, size)) else {
            return ptr::null_mut();
        };
        // SAFETY: as in `dealloc`; the owner moves with the block.
        unsafe {
            let start = block.sub(ahead(asked));
            let (owner, is_wiped) = marked(start);
            let start =
                if is_wiped { move_wiped(start, before, after) } else { System.realloc(start, before, after.size()) };
            if start.is_null() {
                return start;
            }
            note(owner, signed(after.size()) - signed(before.size()));
            start.add(ahead(asked))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What `owner` holds more than its own few bytes.
    fn about(owner: &Owner, bytes: usize) -> bool {
        (bytes..bytes + 200).contains(&owner.bytes())
    }

    #[test]
    fn a_block_counts_for_whom_it_was_allocated_until_it_is_freed_wherever_that_is() {
        let (one, other) = (Owner::new(), Owner::new());
        let mut block = one.run(|| {
            let freed = vec![0_u8; 5000];
            assert!(about(&one, 5000), "{}", one.bytes());
            drop(freed);
            vec![1_u8; 1000]
        });
        assert!(about(&one, 1000) && other.bytes() == 0);
        other.run(|| block.reserve_exact(9000));
        assert!(about(&one, 10_000) && other.bytes() == 0, "it grows for its owner");
        std::thread::spawn(move || drop(block)).join().expect("no panic");
        assert_eq!((one.bytes(), other.bytes()), (0, 0));
    }

    #[test]
    fn who_runs_within_another_has_its_own_and_a_panic_ends_its_turn() {
        let (outer, inner) = (Owner::new(), Owner::new());
        let held = outer.run(|| {
            let first = vec![0_u8; 1000];
            let panicked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
                inner.run(|| -> Vec<u8> { std::panic::resume_unwind(Box::new(vec![0_u8; 3000])) })
            }));
            assert!(about(&inner, 3000), "{}", inner.bytes());
            let nobodys = Owner::run_for_nobody(|| vec![0_u8; 5000]);
            (first, panicked, vec![0_u8; 1000], nobodys)
        });
        assert!(about(&outer, 2000), "{}", outer.bytes());
        drop(held);
        assert_eq!((outer.bytes(), inner.bytes()), (0, 0));
    }

    #[test]
    fn what_a_thread_with_secrets_frees_is_wiped_and_what_it_moves_too() {
        /// A block that was freed may be looked at through the system's allocator alone, so this looks at what `realloc` and
        /// `dealloc` leave behind: the next block of the same size, which is most often the same one.
        fn left_behind(secret: u8) -> usize {
            let mut seen = 0;
            for _ in 0..100 {
                let block = vec![secret; 3000];
                drop(block);
                let next: Vec<MaybeUninit<u8>> = Vec::with_capacity(3000);
                // Not the first bytes: the system's allocator keeps pointers there, whose bytes may be any.
                // SAFETY: only a test reads memory that nobody has written since: the block is this long, and volatile reads of
                // bytes have no other demands.
                seen += (32..2900)
                    .filter(|at| unsafe { next.as_ptr().add(*at).cast::<u8>().read_volatile() } == secret)
                    .count();
            }
            seen
        }
        let usual = std::thread::spawn(|| left_behind(0xa7)).join().expect("no panic");
        assert!(usual > 100_000, "the control: the allocator leaves what was there ({usual})");
        let wiped = std::thread::spawn(|| {
            wipe_blocks_of_this_thread();
            let mut grown = vec![0xb6_u8; 100];
            for _ in 0..100 {
                grown.extend_from_slice(&[0xb6; 100]);
            }
            assert!(grown.iter().all(|byte| *byte == 0xb6), "what moves stays as it is");
            drop(grown);
            left_behind(0xb6)
        });
        assert_eq!(wiped.join().expect("no panic"), 0);
        let within = std::thread::spawn(|| (super::wiped(|| left_behind(0xc5)), left_behind(0xd4)));
        let (within, after) = within.join().expect("no panic");
        assert!(within == 0 && after > 100_000, "{within} and {after}");
    }

    #[test]
    fn blocks_may_outlive_their_owner() {
        let owner = Owner::new();
        let mut blocks: Vec<_> = owner.run(|| (1..100_usize).map(|size| vec![7_u8; size * 10]).collect());
        drop(owner);
        blocks.iter_mut().for_each(|block| block.resize(4000, 7));
        assert!(blocks.iter().all(|block| block.iter().all(|byte| *byte == 7)));
    }

    #[test]
    fn blocks_are_aligned_as_asked_and_zeroed_if_asked() {
        #[repr(align(256))]
        struct Wide([u8; 300]);
        #[repr(align(16))]
        struct Double(u64, u64);
        let owner = Owner::new();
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
