//! The `GENERATION` counter, which invalidates the flow cache whenever maps change.

use std::fmt;
use std::sync::atomic::{Ordering, fence};

use aya::maps::{Array, MapData};

use crate::error::MapError;
use crate::map_specs::GENERATION;

/// The counter that invalidates the flow cache when BPF maps change. See
/// [`GENERATION_LEN`](landbridge_bpf_maps::GENERATION_LEN) for how the programs use it.
pub(crate) struct Generation {
    map: Array<MapData, u64>,
    /// The current value of the counter in the `GENERATION` map.
    number: u64,
    /// The number of nested map updates in progress.
    depth: u32,
}

impl Generation {
    /// Advances the counter to invalidate the flow cache, because an earlier process may have died
    /// during a map update.
    pub(crate) fn new(map: Array<MapData, u64>) -> Result<Self, MapError> {
        let number = map.get(&0, 0).map_err(MapError::reading(GENERATION))?;
        let mut generation = Self {
            map,
            number,
            depth: 0,
        };

        // Invalidate all cached flows by simulating a map update. The map change counter is odd
        // during an update, and advances to the next even number afterwards.
        generation.set(number | 1)?;
        generation.set((number | 1) + 1)?;
        Ok(generation)
    }

    pub(crate) const fn number(&self) -> u64 {
        self.number
    }

    /// Begins a map update, during which the BPF programs ignore the flow cache. Call it before the
    /// first write.
    ///
    /// Changes can be nested. Only the outermost change updates the counter.
    ///
    /// # Errors
    /// [`MapError::Kernel`]. The maps must not be written then.
    pub(crate) fn begin(&mut self) -> Result<(), MapError> {
        if self.depth == 0 {
            self.set(self.number | 1)?;
        }
        self.depth += 1;
        Ok(())
    }

    /// Ends a map update. After the outermost update, the BPF programs use the flow cache again.
    pub(crate) fn end(&mut self) {
        self.depth = self.depth.saturating_sub(1);
        if self.depth == 0 {
            // A failure to advance the map change counter is safe to ignore. The BPF programs then
            // still see an update in progress, and bypass the flow cache until the next update
            // ends.
            let _ = self.set(self.number + 1);
        }
    }

    fn set(&mut self, number: u64) -> Result<(), MapError> {
        // The kernel writes an array entry with plain stores, and a system call is no barrier. On
        // arm64, a program could otherwise see the new counter before the earlier map changes.
        fence(Ordering::Release);
        self.map
            .set(0, &number, 0)
            .map_err(MapError::reading(GENERATION))?;
        self.number = number;
        Ok(())
    }
}

impl fmt::Debug for Generation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Generation").field(&self.number).finish()
    }
}

/// A guard for a map update, which keeps the flow cache off until it is dropped.
pub(crate) struct Change<'a>(&'a mut Generation);

impl<'a> Change<'a> {
    /// Begins a map update that lasts until the returned guard is dropped.
    ///
    /// # Errors
    /// See [`Generation::begin`].
    pub(crate) fn of(generation: &'a mut Generation) -> Result<Self, MapError> {
        generation.begin()?;
        Ok(Self(generation))
    }
}

impl Drop for Change<'_> {
    fn drop(&mut self) {
        self.0.end();
    }
}
