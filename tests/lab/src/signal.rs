//! Removes the labs of this process on SIGINT, SIGTERM and SIGHUP, because signals do not run destructors.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread;

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use signal_hook::low_level::emulate_default_handler;

/// Something that has to be removed before the process ends.
pub(crate) trait Remove: Send + Sync {
    /// May be called more than once.
    fn remove(&self);
}

static ENDING: AtomicBool = AtomicBool::new(false);

/// Returns whether the process got a signal to end. Later errors may have the removal of its labs as their
/// cause.
pub fn is_ending() -> bool {
    ENDING.load(Ordering::Acquire)
}

/// Waits until the labs are removed and the signal ends the process.
pub fn wait_for_end() -> ! {
    loop {
        thread::park();
    }
}

type Registry = Mutex<Vec<Arc<dyn Remove>>>;

fn registry() -> &'static Registry {
    static REGISTRY: Registry = Mutex::new(Vec::new());
    &REGISTRY
}

/// Locked until a new lab is [registered](register). The signal handler waits for it.
static STARTING: Mutex<()> = Mutex::new(());

/// Delays the removal of labs until the guard is dropped, so that a new lab can be registered first.
///
/// Returns `None` if a signal has already arrived.
pub(crate) fn begin() -> io::Result<Option<MutexGuard<'static, ()>>> {
    static WATCHING: OnceLock<Result<(), io::ErrorKind>> = OnceLock::new();
    (*WATCHING.get_or_init(|| watch().map_err(|error| error.kind())))?;
    let starting = STARTING.lock().unwrap_or_else(PoisonError::into_inner);
    Ok((!is_ending()).then_some(starting))
}

/// Registers a lab for removal on a signal. After the removal, the signal ends the process as usual.
pub(crate) fn register(lab: Arc<dyn Remove>) {
    registry()
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .push(lab);
}

/// Removes a lab from the registry, because it is gone or kept.
pub(crate) fn forget(lab: &Arc<dyn Remove>) {
    registry()
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .retain(|other| !Arc::ptr_eq(other, lab));
}

fn watch() -> io::Result<()> {
    let mut signals = Signals::new([SIGINT, SIGTERM, SIGHUP])?;
    let remove_all = move || {
        for signal in signals.forever() {
            ENDING.store(true, Ordering::Release);
            drop(STARTING.lock().unwrap_or_else(PoisonError::into_inner));
            let labs = registry()
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .clone();
            for lab in labs {
                lab.remove();
            }
            // Does not return, because the default action of all three signals ends the process.
            let _ = emulate_default_handler(signal);
        }
    };
    thread::Builder::new()
        .name("lab-signals".to_owned())
        .spawn(remove_all)?;
    Ok(())
}
