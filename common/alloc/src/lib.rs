//! A global allocator that wraps [`System`] and attributes each block to an owner.
//!
//! Most of a connection's memory (decoded headers, frames, TLS buffers) is allocated by libraries. Counting in the
//! allocator captures all of it without their cooperation.
//!
//! ```text
//!   +-------+----------------------+
//!   | owner | requested allocation |     the header is 8 bytes, or the alignment if that is larger
//!   +-------+----------------------+
//! ```
//!
//! Blocks allocated inside [`MemoryOwner::run`] are charged to that owner until they are freed, on any thread. Changes
//! for the thread's current owner accumulate in a thread-local, which avoids an atomic operation per block.
//!
//! The low bit of the owner pointer marks blocks that are zeroed when freed. Threads that handle secrets set it,
//! because the HTTP and gRPC libraries free their buffers without clearing them.

#![warn(missing_docs)]
#![allow(unsafe_code, reason = "implements GlobalAlloc; each block states its invariant")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::mem::MaybeUninit;
use std::ptr::{self, NonNull};
use std::sync::atomic::{AtomicIsize, Ordering, fence};

use zeroize::Zeroize;

/// The accounting allocator. Unless it is installed as the `#[global_allocator]`, every owner reports zero bytes.
pub struct AccountingAllocator;

/// An entity that allocations are charged to, such as a connection.
pub struct MemoryOwner(NonNull<ByteCounter>);

/// The total size of an owner's blocks. It doubles as a reference count: it is freed once the owner and all its blocks
/// are gone.
struct ByteCounter(AtomicIsize);

/// Added to a counter while its owner is alive, so that the counter reaches zero only with no owner and no blocks.
const OWNER_BIAS: isize = isize::MAX / 2;

/// The thread's current owner, and the change in its bytes that has not been committed to its counter yet.
struct ThreadState {
    owner: Cell<*const ByteCounter>,
    pending: Cell<isize>,
    /// [`WIPE_TAG`] if this thread's new blocks are zeroed when freed, otherwise 0.
    tag: Cell<usize>,
}

/// Header bit that marks a block to be zeroed. A [`ByteCounter`] is aligned, so the low bit of its address is free.
const WIPE_TAG: usize = 1;

thread_local! {
    // Const-initialized and without a destructor, so it never allocates and is accessible throughout the thread's
    // lifetime.
    static THREAD_STATE: ThreadState = const { ThreadState { owner: Cell::new(ptr::null()), pending: Cell::new(0), tag: Cell::new(0) } };
}

/// Causes every block that this thread allocates from now on to be zeroed when it is freed, on any thread.
pub fn enable_wipe_on_free() {
    THREAD_STATE.with(|state| state.tag.set(WIPE_TAG));
}

/// Runs `f` and causes every block that it allocates to be zeroed when it is freed, on any thread.
pub fn with_wipe_on_free<T>(f: impl FnOnce() -> T) -> T {
    /// Restores the previous tag on drop, including during unwinding.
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
    /// Creates an owner with no allocations.
    pub fn new() -> Self {
        Self(NonNull::from(Box::leak(Box::new(ByteCounter(AtomicIsize::new(OWNER_BIAS))))))
    }

    /// Returns the number of bytes currently charged to this owner, including block headers.
    #[inline]
    pub fn bytes(&self) -> usize {
        // SAFETY: the counter lives at least as long as the owner.
        let committed = unsafe { self.0.as_ref() }.0.load(Ordering::Relaxed) - OWNER_BIAS;
        let pending = THREAD_STATE
            .with(|state| if ptr::eq(state.owner.get(), self.0.as_ptr()) { state.pending.get() } else { 0 });
        usize::try_from(committed + pending).unwrap_or(0)
    }

    /// Runs `f`, charging its allocations to this owner.
    pub fn run<T>(&self, f: impl FnOnce() -> T) -> T {
        // SAFETY: `self` is borrowed until the call returns, which keeps the counter alive.
        unsafe { run_with_owner(self.0.as_ptr(), f) }
    }

    /// Runs `f` without charging its allocations to any owner.
    pub fn run_unowned<T>(f: impl FnOnce() -> T) -> T {
        // SAFETY: null is always a valid owner.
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
        // SAFETY: this removes the bias added in `new`, and the owner does not access the counter afterwards.
        unsafe { commit_delta(self.0.as_ptr(), -OWNER_BIAS) };
    }
}

/// Runs `f` with `owner` as the current owner. Null means no owner.
///
/// # Safety
/// `owner` must be null or the counter of an owner that outlives this call.
unsafe fn run_with_owner<T>(owner: *const ByteCounter, f: impl FnOnce() -> T) -> T {
    /// Restores the previous owner on drop, including during unwinding.
    struct RestoreGuard(*const ByteCounter);
    impl Drop for RestoreGuard {
        #[inline]
        fn drop(&mut self) {
            // SAFETY: the enclosing call for the previous owner is still running, and that owner outlives it.
            unsafe { swap_owner(self.0) };
        }
    }

    // SAFETY: the owner outlives the guard, whose drop makes the next `swap_owner` call.
    let _guard = RestoreGuard(unsafe { swap_owner(owner) });
    f()
}

/// Sets the thread's current owner (null for none) and returns the previous one.
///
/// # Safety
/// `owner` must be null or the counter of an owner that lives until the next call on this thread.
#[inline]
unsafe fn swap_owner(owner: *const ByteCounter) -> *const ByteCounter {
    let (previous, pending) = THREAD_STATE.with(|state| (state.owner.replace(owner), state.pending.take()));
    // SAFETY: by the contract of the previous call, `previous` is null or its owner is still alive.
    unsafe { commit_delta(previous, pending) };
    previous
}

/// Records a change in the size of `owner`'s blocks.
///
/// # Safety
/// `owner` must be null or a counter that is kept alive by its owner or by one of its blocks.
unsafe fn record_delta(owner: *const ByteCounter, delta: isize) {
    let is_current = THREAD_STATE.with(|state| {
        let is_current = ptr::eq(state.owner.get(), owner);
        if is_current {
            state.pending.set(state.pending.get().wrapping_add(delta));
        }
        is_current
    });
    if !is_current {
        // SAFETY: the caller upholds the same contract.
        unsafe { commit_delta(owner, delta) };
    }
}

/// Adds `delta` to a counter, and frees the counter if it reaches zero.
///
/// # Safety
/// Same as [`record_delta`].
#[inline]
unsafe fn commit_delta(owner: *const ByteCounter, delta: isize) {
    if owner.is_null() || delta == 0 {
        return;
    }

    // SAFETY: `owner` is not null, and the caller guarantees that it is alive.
    let previous = unsafe { &*owner }.0.fetch_add(delta, Ordering::Release);
    if previous.wrapping_add(delta) == 0 {
        // As in `Arc`: all other uses of the counter must happen before it is freed.
        fence(Ordering::Acquire);
        // SAFETY: the counter was boxed in `MemoryOwner::new`, and zero means that neither the owner nor any block
        // refers to it.
        drop(unsafe { Box::from_raw(owner.cast_mut()) });
    }
}

/// Returns the header size that keeps an allocation of `layout` aligned.
fn header_len(layout: Layout) -> usize {
    layout.align().max(size_of::<*const ByteCounter>())
}

/// Returns the layout to request from [`System`] for `size` bytes plus the header, or `None` on overflow.
fn outer_layout(layout: Layout, size: usize) -> Option<Layout> {
    Layout::from_size_align(size.checked_add(header_len(layout))?, header_len(layout)).ok()
}

/// Converts a layout size, which never exceeds `isize::MAX`.
fn signed(size: usize) -> isize {
    isize::try_from(size).unwrap_or(isize::MAX)
}

/// Returns a block's owner and whether the block must be zeroed.
///
/// # Safety
/// `start` must point to the header of a block initialized by [`init_block`].
unsafe fn read_header(start: *mut u8) -> (*const ByteCounter, bool) {
    // SAFETY: `init_block` wrote an aligned pointer at `start`.
    let tagged = unsafe { start.cast::<*const ByteCounter>().read() };
    (tagged.map_addr(|address| address & !WIPE_TAG), tagged.addr() & WIPE_TAG != 0)
}

/// Zeroes a block, which may be partly uninitialized.
///
/// # Safety
/// `start` must point to `size` writable bytes that the caller has exclusive access to.
unsafe fn wipe(start: *mut u8, size: usize) {
    // SAFETY: guaranteed by the caller; a `MaybeUninit<u8>` slice does not require initialized bytes.
    unsafe { std::slice::from_raw_parts_mut(start.cast::<MaybeUninit<u8>>(), size) }.zeroize();
}

/// Reallocates a block and zeroes the old one, which `System.realloc` would leave intact.
///
/// # Safety
/// `start` must point to a live [`System`] block of `old_layout`, and `new_layout` must have room for the header.
unsafe fn realloc_wiped(start: *mut u8, old_layout: Layout, new_layout: Layout) -> *mut u8 {
    // SAFETY: `new_layout` has a non-zero size. The copy fits in both blocks, which are distinct, and the caller owns
    // the old block until it is freed here.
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

/// Writes the header of a new block and returns a pointer to the requested part, or null if `start` is null.
///
/// # Safety
/// `start` must be null or a new block of layout `outer`, which must be the [`outer_layout`] of `layout`.
unsafe fn init_block(start: *mut u8, outer: Layout, layout: Layout) -> *mut u8 {
    if start.is_null() {
        return start;
    }

    let (owner, tag) = THREAD_STATE.with(|state| (state.owner.get(), state.tag.get()));
    // SAFETY: the header is large enough and aligned for a pointer. `owner` is the thread's current owner, so it is
    // null or alive.
    unsafe {
        start.cast::<*const ByteCounter>().write(owner.map_addr(|address| address | tag));
        record_delta(owner, signed(outer.size()));
        start.add(header_len(layout))
    }
}

// SAFETY: every block comes from `System`, with additional space and alignment for the header. None of these methods
// panic.
unsafe impl GlobalAlloc for AccountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let Some(outer) = outer_layout(layout, layout.size()) else { return ptr::null_mut() };
        // SAFETY: `outer` has a non-zero size, and the block is newly allocated with it.
        unsafe { init_block(System.alloc(outer), outer, layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        let Some(outer) = outer_layout(layout, layout.size()) else { return ptr::null_mut() };
        // SAFETY: same as in `alloc`.
        unsafe { init_block(System.alloc_zeroed(outer), outer, layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        let Some(outer) = outer_layout(layout, layout.size()) else { return };
        // SAFETY: the caller passes one of our blocks with its original layout, so `init_block` wrote its header for
        // the same outer layout. The block keeps its counter alive until `record_delta`, after which the counter is not
        // accessed.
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
        let Some(old_layout) = outer_layout(layout, layout.size()) else { return ptr::null_mut() };
        let Some(new_layout) = outer_layout(layout, size) else { return ptr::null_mut() };
        // SAFETY: same as in `dealloc`; the header moves with the block.
        unsafe {
            let start = block.sub(header_len(layout));
            let (owner, is_wiped) = read_header(start);
            let start = if is_wiped {
                realloc_wiped(start, old_layout, new_layout)
            } else {
                System.realloc(start, old_layout, new_layout.size())
            };

            if start.is_null() {
                return start;
            }

            record_delta(owner, signed(new_layout.size()) - signed(old_layout.size()));
            start.add(header_len(layout))
        }
    }
}

#[cfg(test)]
mod tests;
