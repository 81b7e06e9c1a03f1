//! Writes the fault injection BPF maps, and attaches the BPF programs that drop or delay packets.

use landbridge_bpf_loader::{Datapath, DatapathError, MapError};

use crate::datapath::faults::FaultMaps;

/// Reads the injected faults that the previous agent left in the BPF maps.
pub(super) fn read(datapath: &mut Datapath) -> Result<FaultMaps, MapError> {
    Ok(FaultMaps {
        faults: datapath.faults().entries()?,
        targets: datapath.fault_targets().entries()?,
    })
}

/// Updates the fault injection BPF maps from `actual` to `desired`, and attaches the programs if
/// any fault has a target. `actual` is updated after each write, so it stays accurate after an
/// error.
pub(super) fn write(
    datapath: &mut Datapath,
    actual: &mut FaultMaps,
    desired: &FaultMaps,
) -> Result<(), DatapathError> {
    // Entries in the map of fault targets refer to entries in the map of faults by number. To avoid
    // dangling references, add faults first and remove them last.
    for (number, fault) in &desired.faults {
        if actual.faults.get(number) != Some(fault) {
            datapath.faults().upsert(number, fault)?;
            actual.faults.insert(*number, *fault);
        }
    }

    for (target, numbers) in &desired.targets {
        if actual.targets.get(target) != Some(numbers) {
            datapath.fault_targets().upsert(target, numbers)?;
            actual.targets.insert(*target, *numbers);
        }
    }

    let stale_targets: Vec<_> = actual
        .targets
        .keys()
        .filter(|key| !desired.targets.contains_key(key))
        .copied()
        .collect();
    for target in stale_targets {
        datapath.fault_targets().remove(&target)?;
        actual.targets.remove(&target);
    }

    let stale_numbers: Vec<_> = actual
        .faults
        .keys()
        .filter(|key| !desired.faults.contains_key(key))
        .copied()
        .collect();
    for number in stale_numbers {
        datapath.faults().remove(&number)?;
        actual.faults.remove(&number);
    }

    if !desired.targets.is_empty() {
        datapath.attach_faults()?;
    }
    Ok(())
}
