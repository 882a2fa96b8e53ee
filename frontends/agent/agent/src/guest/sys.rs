//! Access to the time stamp counter.
#![allow(unsafe_code, reason = "RDTSC has no safe wrapper")]

/// Reads the time stamp counter, if the processor has one.
pub(super) fn read_tsc() -> Option<u64> {
    #[cfg(target_arch = "x86_64")]
    // SAFETY: every x86-64 processor has the instruction, which accesses no memory.
    let ticks = Some(unsafe { std::arch::x86_64::_rdtsc() });
    #[cfg(not(target_arch = "x86_64"))]
    let ticks = None;
    ticks
}
