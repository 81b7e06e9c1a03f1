//! Returns free heap memory to the kernel.
//!
//! Recomputing all BPF maps or handling a burst of connections briefly needs a lot of memory, which
//! glibc would then retain in each thread's heap. With other C libraries, these functions do nothing.

/// Makes glibc release large allocations, and the free end of each thread's heap, as soon as they are freed.
pub fn configure() {
    #[cfg(target_env = "gnu")]
    for parameter in [glibc::M_MMAP_THRESHOLD, glibc::M_TRIM_THRESHOLD] {
        // Fix glibc's mmap and trim thresholds at 1 MiB. By default, they grow with the largest
        // allocation, up to 32 and 64 MiB.
        glibc::mallopt(parameter, 1 << 20);
    }
}

/// Returns the unused heap pages between live allocations to the kernel.
pub fn trim() {
    #[cfg(target_env = "gnu")]
    glibc::malloc_trim(0);
}

/// Bindings to glibc's allocator controls in `malloc.h`; see mallopt(3) and `malloc_trim`(3).
#[cfg(target_env = "gnu")]
#[expect(
    unsafe_code,
    reason = "std has no access to the settings of the allocator"
)]
mod glibc {
    use std::ffi::c_int;

    pub(super) const M_TRIM_THRESHOLD: c_int = -1;
    pub(super) const M_MMAP_THRESHOLD: c_int = -3;

    // SAFETY: neither glibc function takes a pointer, and each function locks the heap itself.
    unsafe extern "C" {
        pub(super) safe fn mallopt(parameter: c_int, value: c_int) -> c_int;
        pub(super) safe fn malloc_trim(keep_bytes: usize) -> c_int;
    }
}
