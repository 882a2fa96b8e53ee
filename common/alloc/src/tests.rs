use std::fs::File;
use std::hint::black_box;
use std::os::unix::fs::FileExt;
use std::sync::Mutex;

use nova_testkit::memcheck;

use super::*;

#[global_allocator]
static ALLOCATOR: AccountingAllocator = AccountingAllocator;

/// Returns `true` if `owner` holds `bytes` plus a small allowance for headers.
fn holds_about(owner: &MemoryOwner, bytes: usize) -> bool {
    (bytes..bytes + 200).contains(&owner.bytes())
}

#[test]
fn charges_block_to_owner_until_freed() {
    let one = MemoryOwner::new();
    let other = MemoryOwner::new();

    let mut block = one.run(|| {
        let freed = vec![0_u8; 5000];
        assert!(holds_about(&one, 5000), "{}", one.bytes());
        drop(freed);
        vec![1_u8; 1000]
    });
    assert!(holds_about(&one, 1000) && other.bytes() == 0);

    other.run(|| block.reserve_exact(9000));
    assert!(holds_about(&one, 10_000) && other.bytes() == 0, "a reallocated block keeps its owner");

    std::thread::spawn(move || drop(block)).join().unwrap();
    assert_eq!((one.bytes(), other.bytes()), (0, 0));
}

#[test]
fn restores_outer_owner_after_panic() {
    let outer = MemoryOwner::new();
    let inner = MemoryOwner::new();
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

/// Counts the `secret` bytes in 3,000 bytes at `address`, except at the edges, where the system allocator keeps its
/// own data. The kernel does the reading, because Rust may not read freed or uninitialized memory.
fn count_at(memory: &File, address: usize, secret: u8) -> usize {
    let mut bytes = [0; 3000];
    memory.read_exact_at(&mut bytes, address as u64).unwrap();
    bytes[32..2900].iter().filter(|byte| **byte == secret).count()
}

/// Counts `secret` bytes that survive a free and show up in the next allocation of the same size, which usually
/// reuses the block.
fn count_leftover(secret: u8) -> usize {
    let memory = File::open("/proc/self/mem").unwrap();
    let count = |_| {
        drop(black_box(vec![secret; 3000]));
        let next = black_box(Vec::<u8>::with_capacity(3000));
        count_at(&memory, next.as_ptr().addr(), secret)
    };
    (0..100).map(count).sum()
}

#[test]
fn wipes_on_free_and_realloc() {
    let unwiped = std::thread::spawn(|| count_leftover(0xa7)).join().unwrap();
    assert!(unwiped > 100_000, "control: freed memory is normally left intact ({unwiped})");

    let wiped = std::thread::spawn(|| {
        enable_wipe_on_free();
        let mut grown = vec![0xb6_u8; 100];
        for _ in 0..100 {
            grown.extend_from_slice(&[0xb6; 100]);
        }

        assert!(grown.iter().all(|byte| *byte == 0xb6), "reallocation must preserve the contents");
        let memory = File::open("/proc/self/mem").unwrap();
        let old_address = grown.as_ptr().addr();
        grown.reserve_exact(grown.capacity());
        assert_eq!(count_at(&memory, old_address, 0xb6), 0, "reallocation must wipe the old block");

        drop(black_box(grown));
        count_leftover(0xb6)
    });
    assert_eq!(wiped.join().unwrap(), 0);

    let within = std::thread::spawn(|| (super::with_wipe_on_free(|| count_leftover(0xc5)), count_leftover(0xd4)));
    let (within, after) = within.join().unwrap();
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
            let wide = Box::new(Wide([n; 300]));
            let double = Box::new(Double(1, 2));
            assert!(
                ptr::from_ref(&*wide).addr().is_multiple_of(256) && ptr::from_ref(&*double).addr().is_multiple_of(16)
            );
            assert!(wide.0.iter().all(|byte| *byte == n) && double.0 + double.1 == 3);
            assert!(vec![0_u64; 1000].iter().all(|word| *word == 0));
        }
    });
    assert_eq!(owner.bytes(), 0);
}

/// A block of any layout, filled with one byte value.
struct Block {
    start: NonNull<u8>,
    layout: Layout,
    fill: u8,
}

// SAFETY: a block owns its memory.
unsafe impl Send for Block {}

impl Block {
    fn random(rng: &mut fastrand::Rng) -> Self {
        let layout = Layout::from_size_align(rng.usize(1..600), 1 << rng.u8(0..13)).unwrap();
        let fill = rng.u8(0..3);

        // SAFETY: the size is not zero.
        let start = unsafe { if fill == 0 { ALLOCATOR.alloc_zeroed(layout) } else { ALLOCATOR.alloc(layout) } };
        let mut block = Self { start: NonNull::new(start).unwrap(), layout, fill };
        if fill != 0 {
            block.fill_from(0);
        }
        block
    }

    fn resize(&mut self, size: usize) {
        let kept = self.layout.size().min(size);

        // SAFETY: the block has this layout, and callers pass a size above zero.
        let start = unsafe { ALLOCATOR.realloc(self.start.as_ptr(), self.layout, size) };
        self.start = NonNull::new(start).unwrap();
        self.layout = Layout::from_size_align(size, self.layout.align()).unwrap();
        self.fill_from(kept);
    }

    fn fill_from(&mut self, offset: usize) {
        // SAFETY: callers pass an offset within the block.
        unsafe { self.start.add(offset).write_bytes(self.fill, self.layout.size() - offset) };
    }
}

impl Drop for Block {
    fn drop(&mut self) {
        // SAFETY: the whole block is initialized.
        let bytes = unsafe { std::slice::from_raw_parts(self.start.as_ptr(), self.layout.size()) };
        assert!(bytes.iter().all(|byte| *byte == self.fill), "the contents changed");
        assert!(self.start.addr().get().is_multiple_of(self.layout.align()));

        // SAFETY: the block has this layout, and is not used again.
        unsafe { ALLOCATOR.dealloc(self.start.as_ptr(), self.layout) };
    }
}

/// Resizes or replaces the block in a random slot, which another thread and owner may have allocated.
fn change_slot(slots: &[Mutex<Option<Block>>], rng: &mut fastrand::Rng) {
    let mut slot = slots[rng.usize(..slots.len())].lock().unwrap();
    match slot.as_mut() {
        Some(block) if rng.bool() => block.resize(rng.usize(1..600)),
        _ if rng.bool() => *slot = Some(with_wipe_on_free(|| Block::random(rng))),
        _ => *slot = Some(Block::random(rng)),
    }
}

#[test]
fn balances_random_operations() {
    let slots = [const { Mutex::new(None) }; 64];
    let barrier = std::sync::Barrier::new(4);

    let work = |seed| {
        let mut rng = fastrand::Rng::with_seed(seed);
        let owner = MemoryOwner::new();
        for _ in 0..2000 {
            owner.run(|| {
                change_slot(&slots, &mut rng);
                // The last block of this owner frees its counter, which is a block of the outer owner.
                MemoryOwner::new().run(|| change_slot(&slots, &mut rng));
            });
        }

        barrier.wait();
        for slot in &slots {
            *slot.lock().unwrap() = None;
        }
        assert_eq!(owner.bytes(), 0);
    };

    std::thread::scope(|scope| {
        for seed in 0..4 {
            scope.spawn(move || work(seed));
        }
    });
}

#[test]
#[ignore = "memcheck: needs Valgrind"]
fn allocator_passes_memcheck() {
    // That test expects freed blocks to be reused at once, which Valgrind prevents.
    memcheck::check_tests(&["--skip", "wipes_on_free_and_realloc"]).assert_clean();
}

/// The control: the header does not hide the allocator's blocks from Valgrind.
#[test]
#[ignore = "memcheck: needs Valgrind"]
fn memcheck_finds_planted_errors() {
    if memcheck::is_active() {
        let block = black_box(vec![1_u8; 100]);
        let freed = block.as_ptr().expose_provenance();
        drop(block);

        // SAFETY: none. Valgrind keeps freed memory mapped, so the read does not crash.
        black_box(unsafe { ptr::with_exposed_provenance::<u8>(black_box(freed)).read_volatile() });

        for _ in 0..10 {
            std::mem::forget(black_box(MemoryOwner::new()));
        }
        return;
    }

    let errors = memcheck::check_tests(&["--ignored", "memcheck_finds_planted_errors"]).errors;
    assert!(errors.contains("Invalid read of size 1") && errors.contains("are definitely lost"), "{errors}");
}
