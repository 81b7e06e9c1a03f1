//! Measures the heap memory that the tasks of a connection really hold.
//!
//! [Reservations](super::Reservation) are estimates of the data that the proxy buffers. They cannot
//! see what the HTTP libraries keep besides that data, which a peer can make many times larger. So
//! the allocator also charges each large allocation to the [`Account`] of the task that makes it,
//! until the allocation is freed by any task.
//!
//! ```text
//! allocation:  │ the requested bytes │ Option<Arc<Account>> │
//! ```
//!
//! - Small allocations are not measured, and cost only a comparison. A library can only hold many of
//!   them in a large queue or table, which is measured.
//! - An allocation never fails because of a quota. Instead, while a quota is exceeded, [`guarded`]
//!   ends the connections that use a large part of that quota, before they read more data.

use std::cell::Cell;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};

use pin_project_lite::pin_project;
use tokio::task::JoinHandle;

pub use self::allocator::MeteringAllocator;
use super::{Account, Owner, Quota, Resource};
use crate::transport::{Tap, Transport, tapped};

/// The most memory that a connection may keep while one of its quotas is exceeded. Ordinary
/// connections need less, so they survive when other clients of their server exhaust its quota.
const TOLERATED_BYTES: usize = 1 << 20;

thread_local! {
    /// The account of the task that this thread is polling.
    static CURRENT_ACCOUNT: Cell<Option<Arc<Account>>> = const { Cell::new(None) };
}

pin_project! {
    /// A future whose large allocations are charged to an account.
    pub(crate) struct Charged<F> {
        account: Option<Arc<Account>>,
        #[pin]
        future: F,
    }
}

/// Spawns hyper's background tasks with the account of the task that starts them.
#[derive(Clone, Copy)]
pub(crate) struct MeteredExecutor;

/// Makes an account the current one, until this value is dropped.
struct Scope<'a> {
    /// Holds the previous account in the meantime.
    account: &'a mut Option<Arc<Account>>,
}

struct HeapGuard;

/// Charges the large allocations of `future` to `account`.
pub(crate) const fn charged_to<F: Future>(account: Arc<Account>, future: F) -> Charged<F> {
    Charged {
        account: Some(account),
        future,
    }
}

/// Spawns a task whose allocations are charged to the account of the calling task.
pub(crate) fn spawn_metered<F>(future: F) -> JoinHandle<F::Output>
where
    F: Future<Output: Send> + Send + 'static,
{
    tokio::spawn(Charged {
        account: current_account(),
        future,
    })
}

/// Wraps a connection so that its reads and writes fail with [`io::ErrorKind::OutOfMemory`] while
/// the calling task's account holds too much of an exceeded quota.
pub(crate) fn guarded(transport: Transport) -> Transport {
    tapped(transport, HeapGuard)
}

/// Calls `function` with the account of the current task, if there is one.
fn with_current_account<T>(function: impl FnOnce(&Arc<Account>) -> T) -> Option<T> {
    // Access fails while the thread is ending, when no task runs anymore.
    let result = CURRENT_ACCOUNT.try_with(|current| {
        let account = current.take();
        let result = account.as_ref().map(function);
        current.set(account);
        result
    });
    result.ok().flatten()
}

fn current_account() -> Option<Arc<Account>> {
    with_current_account(Arc::clone)
}

impl Account {
    /// Returns a new account for a pooled connection that this account's client opens. Other clients
    /// of the same Gateway also use that connection, so it counts against no single client.
    pub(crate) fn for_pooled_connection(&self) -> Arc<Self> {
        let shared_quotas = self
            .quotas
            .iter()
            .filter(|quota| !matches!(quota.owner, Owner::Client(..)));

        Self::new(
            shared_quotas.cloned().collect(),
            self.namespace.clone(),
            Arc::clone(&self.refusals),
        )
    }

    fn charge(&self, bytes: usize) {
        self.heap_bytes.fetch_add(bytes, Relaxed);
        for quota in &self.quotas {
            quota.heap_bytes.fetch_add(bytes, Relaxed);
        }
    }

    fn credit(&self, bytes: usize) {
        self.heap_bytes.fetch_sub(bytes, Relaxed);
        for quota in &self.quotas {
            quota.heap_bytes.fetch_sub(bytes, Relaxed);
        }
    }

    /// Fails and records a refusal if this account holds too much of an exceeded quota.
    fn check_heap(&self) -> io::Result<()> {
        let Some(quota) = self.quotas.iter().find(|quota| self.overdraws(quota)) else {
            return Ok(());
        };

        self.record_refusal(quota, Resource::Memory);
        Err(io::Error::new(
            io::ErrorKind::OutOfMemory,
            "the memory quota is exhausted",
        ))
    }

    fn overdraws(&self, quota: &Arc<Quota>) -> bool {
        let limit = quota.owner.limit(Resource::Memory);
        if quota.heap_bytes.load(Relaxed) <= limit {
            return false;
        }

        // Each account holds one reference to the quota. Tolerating at most an equal share for each
        // keeps the total below twice the limit.
        let equal_share = limit / Arc::strong_count(quota);
        self.heap_bytes.load(Relaxed) > equal_share.min(TOLERATED_BYTES)
    }
}

impl<F: Future> Future for Charged<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        let _scope = Scope::enter(this.account);
        this.future.poll(context)
    }
}

impl<'a> Scope<'a> {
    fn enter(account: &'a mut Option<Arc<Account>>) -> Self {
        *account = CURRENT_ACCOUNT.replace(account.take());
        Self { account }
    }
}

impl Drop for Scope<'_> {
    fn drop(&mut self) {
        *self.account = CURRENT_ACCOUNT.replace(self.account.take());
    }
}

impl Tap for HeapGuard {
    fn check(&mut self, _context: &mut Context<'_>, _transport: &Transport) -> io::Result<()> {
        with_current_account(|account| account.check_heap()).unwrap_or(Ok(()))
    }
}

impl<F> hyper::rt::Executor<F> for MeteredExecutor
where
    F: Future<Output: Send> + Send + 'static,
{
    fn execute(&self, future: F) {
        spawn_metered(future);
    }
}

#[expect(unsafe_code, reason = "`GlobalAlloc` is an unsafe trait")]
mod allocator {
    use std::alloc::{GlobalAlloc, Layout, System};
    use std::ptr;
    use std::sync::Arc;

    use super::{Account, current_account};

    /// The size from which an allocation is measured. The smallest read buffer has twice this size.
    const MIN_MEASURED_BYTES: usize = 4 << 10;

    /// What follows the requested bytes of a measured allocation, without alignment.
    type Trailer = Option<Arc<Account>>;

    /// The system's allocator, with accounting for the memory quotas of the proxy. A program that
    /// runs the proxy must make this its global allocator.
    #[derive(Debug)]
    pub struct MeteringAllocator;

    /// Returns the layout to request from the system, which has room for the trailer if the
    /// allocation is measured. Returns `None` if that is too large.
    fn system_layout(size: usize, align: usize) -> Option<Layout> {
        let trailer_bytes = if size < MIN_MEASURED_BYTES {
            0
        } else {
            size_of::<Trailer>()
        };
        Layout::from_size_align(size.checked_add(trailer_bytes)?, align).ok()
    }

    /// Charges a measured allocation to `account`, or else to the current account, and writes its
    /// trailer. Does nothing for a null pointer or a small allocation.
    ///
    /// # Safety
    /// `start` must be null, or have the [`system_layout`] for `size`.
    unsafe fn attach_trailer(start: *mut u8, size: usize, account: Trailer) {
        if start.is_null() || size < MIN_MEASURED_BYTES {
            return;
        }

        let account = account.or_else(current_account);
        if let Some(account) = &account {
            account.charge(size);
        }
        // SAFETY: the allocation has room for a trailer after `size` bytes.
        unsafe { start.add(size).cast::<Trailer>().write_unaligned(account) };
    }

    /// Takes the trailer out of an allocation, and stops charging the allocation to its account.
    ///
    /// # Safety
    /// [`attach_trailer`] must have been called with the same `start` and `size`, and this function
    /// must not have been called since.
    unsafe fn detach_trailer(start: *mut u8, size: usize) -> Trailer {
        if size < MIN_MEASURED_BYTES {
            return None;
        }

        // SAFETY: the trailer is initialized, and nothing reads it again.
        let account = unsafe { start.add(size).cast::<Trailer>().read_unaligned() };
        if let Some(account) = &account {
            account.credit(size);
        }
        account
    }

    /// Allocates memory with one of the system's functions, and charges it to the current account.
    ///
    /// # Safety
    /// The size of `layout` must not be 0.
    #[inline]
    unsafe fn allocate_with(
        allocate: unsafe fn(&System, Layout) -> *mut u8,
        layout: Layout,
    ) -> *mut u8 {
        let Some(full_layout) = system_layout(layout.size(), layout.align()) else {
            return ptr::null_mut();
        };

        // SAFETY: the size is not 0, and the allocation has the system layout.
        unsafe {
            let start = allocate(&System, full_layout);
            attach_trailer(start, layout.size(), None);
            start
        }
    }

    // SAFETY: all memory comes from `System`, and is returned with the layout that it was requested
    // with. Callers own only the requested bytes, so they never touch a trailer. Dropping a trailer
    // may free an account, which enters this allocator again but takes no lock.
    unsafe impl GlobalAlloc for MeteringAllocator {
        unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
            // SAFETY: the caller guarantees that the size is not 0.
            unsafe { allocate_with(System::alloc, layout) }
        }

        unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
            // SAFETY: the caller guarantees that the size is not 0.
            unsafe { allocate_with(System::alloc_zeroed, layout) }
        }

        unsafe fn dealloc(&self, start: *mut u8, layout: Layout) {
            let Some(full_layout) = system_layout(layout.size(), layout.align()) else {
                return;
            };

            // SAFETY: the caller guarantees that this allocator has returned `start` for `layout`.
            unsafe {
                drop(detach_trailer(start, layout.size()));
                System.dealloc(start, full_layout);
            }
        }

        unsafe fn realloc(&self, start: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
            let Some(old_layout) = system_layout(layout.size(), layout.align()) else {
                return ptr::null_mut();
            };
            let Some(new_layout) = system_layout(new_size, layout.align()) else {
                return ptr::null_mut();
            };

            // SAFETY: the caller guarantees that this allocator has returned `start` for `layout`,
            // and that `new_size` is not 0. If the system fails, the old allocation stays valid, and
            // gets its trailer back.
            unsafe {
                let account = detach_trailer(start, layout.size());
                let new_start = System.realloc(start, old_layout, new_layout.size());
                if new_start.is_null() {
                    attach_trailer(start, layout.size(), account);
                } else {
                    attach_trailer(new_start, new_size, account);
                }
                new_start
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use landbridge_proxy_contract::Intercepted;

    use super::*;
    use crate::quota::{ClientKind, Quotas};

    #[global_allocator]
    static ALLOCATOR: MeteringAllocator = MeteringAllocator;

    fn account_of_pod(quotas: &mut Quotas, pod: u8) -> Arc<Account> {
        let ends = Intercepted {
            client: SocketAddr::from(([10, 0, 0, pod], 40_000)),
            server: SocketAddr::from(([10, 0, 1, 1], 80)),
            is_tcp: true,
            is_ingress: false,
            peer: 2,
        };
        let share = quotas.share(&ends, ClientKind::Single, None, usize::MAX);
        Arc::clone(&share.unwrap().account)
    }

    fn heap_bytes(account: &Account) -> usize {
        account.quotas[0].heap_bytes.load(Relaxed)
    }

    fn with_account<T>(account: &Arc<Account>, function: impl FnOnce() -> T) -> T {
        let mut account = Some(Arc::clone(account));
        let _scope = Scope::enter(&mut account);
        function()
    }

    #[test]
    fn a_buffer_is_charged_with_its_current_size_and_keeps_its_content() {
        let account = account_of_pod(&mut Quotas::default(), 1);
        let mut buffer = with_account(&account, || vec![7_u8; 100]);

        for (size, charged_bytes) in [
            (4095, 0),
            (4096, 4096),
            (4097, 4097),
            (3 << 20, 3 << 20),
            (5000, 5000),
            (100, 0),
        ] {
            with_account(&account, || {
                buffer.resize(size, 7);
                buffer.shrink_to_fit();
            });

            assert_eq!(heap_bytes(&account), charged_bytes, "{size}");
            assert!(buffer.iter().all(|byte| *byte == 7), "{size}");
        }
    }

    #[test]
    fn a_buffer_stays_with_its_account_until_any_thread_frees_it() {
        let mut quotas = Quotas::default();
        let owner = account_of_pod(&mut quotas, 1);
        let other = account_of_pod(&mut quotas, 2);

        let mut buffer = with_account(&owner, || vec![0_u8; 10_000]);
        with_account(&other, || buffer.reserve_exact(10_000));
        let _without_account = vec![0_u8; 50_000];
        assert_eq!(heap_bytes(&other), 0);

        // The quota must remember the buffer after its connection has ended.
        drop(owner);
        quotas.forget_idle();
        let owner = account_of_pod(&mut quotas, 1);
        assert_eq!(heap_bytes(&owner), 20_000);

        std::thread::spawn(move || drop(buffer)).join().unwrap();
        assert_eq!(heap_bytes(&owner), 0);
    }

    #[test]
    fn an_exceeded_quota_ends_only_the_connections_that_hold_much_of_it() {
        let mut quotas = Quotas::default();
        let sizes = [100 << 10, 2 << 20, 767 << 20];
        let accounts = sizes.map(|_| account_of_pod(&mut quotas, 1));
        let may_continue = || accounts.each_ref().map(|it| it.check_heap().is_ok());

        let mut buffers = Vec::new();
        for (account, size) in accounts.iter().zip(sizes) {
            assert_eq!(may_continue(), [true; 3]);
            buffers.push(with_account(account, || Vec::<u8>::with_capacity(size)));
        }
        assert_eq!(may_continue(), [true, false, false]);

        buffers.pop();
        assert_eq!(may_continue(), [true; 3]);
    }

    #[tokio::test]
    async fn a_spawned_task_inherits_the_account() {
        let account = account_of_pod(&mut Quotas::default(), 1);

        let task = with_account(&account, || spawn_metered(async { vec![0_u8; 10_000] }));
        let _buffer = task.await.unwrap();

        assert_eq!(heap_bytes(&account), 10_000);
    }
}
