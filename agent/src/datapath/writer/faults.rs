//! Writes the faults of drills, and attaches their programs if there are any.

use landbridge_bpf_loader::{Datapath, DatapathError, MapError};

use crate::datapath::faults::FaultMaps;

/// Reads the faults that the previous agent left.
pub(super) fn read(datapath: &mut Datapath) -> Result<FaultMaps, MapError> {
    Ok(FaultMaps {
        faults: datapath.faults().entries()?,
        targets: datapath.fault_targets().entries()?,
    })
}

/// Changes the maps from `actual` to `desired`. After an error, `actual` has what was written.
pub(super) fn write(
    datapath: &mut Datapath,
    actual: &mut FaultMaps,
    desired: &FaultMaps,
) -> Result<(), DatapathError> {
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
