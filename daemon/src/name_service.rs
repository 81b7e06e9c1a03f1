//! Keeps glibc from loading the host's Name Service Switch (NSS) modules.
//!
//! The released programs are statically linked. For a lookup, glibc still loads the modules that
//! `/etc/nsswitch.conf` lists, and these modules load the host's glibc. If its version differs from
//! the linked one, the process crashes. This was seen with glibc 2.36 on a host with glibc 2.41.

/// Makes glibc resolve host names only with `/etc/hosts` and DNS, and users only with
/// `/etc/passwd`. These sources are built into glibc. With other C libraries, this does nothing.
///
/// Call this function at the start of `main`, before anything can look up a name. It also applies
/// to dynamically linked builds, so that tests resolve names in the same way as a release.
pub fn use_built_in_sources() {
    #[cfg(target_env = "gnu")]
    for (database, sources) in [(c"hosts", c"files dns"), (c"passwd", c"files")] {
        glibc::configure_lookup(database, sources);
    }
}

/// Bindings to `nss.h`.
#[cfg(target_env = "gnu")]
#[expect(unsafe_code, reason = "std has no access to the settings of NSS")]
mod glibc {
    use std::ffi::{CStr, c_char, c_int};

    unsafe extern "C" {
        fn __nss_configure_lookup(database: *const c_char, sources: *const c_char) -> c_int;
    }

    /// Overrides the line for `database` in `/etc/nsswitch.conf`, for this process.
    pub(super) fn configure_lookup(database: &CStr, sources: &CStr) {
        // The call fails only if the arguments are malformed, or if no memory is left.
        // SAFETY: both pointers are valid C strings, which glibc reads only during the call.
        unsafe { __nss_configure_lookup(database.as_ptr(), sources.as_ptr()) };
    }
}
