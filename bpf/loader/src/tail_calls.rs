//! Fills the `STEPS` map, which holds the targets of tail calls.

use aya::Ebpf;
use aya::maps::ProgramArray;
use aya::programs::Program;
use landbridge_bpf_maps::Step;

use crate::error::{DatapathError, MapError};
use crate::map_specs::STEPS;

/// Writes all tail call targets to the map. Programs that are already attached call the new targets
/// from then on.
pub(crate) fn set_all(object: &mut Ebpf) -> Result<(), DatapathError> {
    for step in Step::ALL {
        let name = step.program();
        let fd = match object.program(name) {
            Some(Program::SchedClassifier(program)) => program.fd(),
            _ => return Err(DatapathError::Missing(name)),
        };
        let fd = fd
            .and_then(|fd| Ok(fd.try_clone()?))
            .map_err(|source| DatapathError::Load {
                program: name,
                source,
            })?;

        let map = object.map_mut(STEPS).ok_or(DatapathError::Missing(STEPS))?;
        let mut steps = ProgramArray::try_from(map).map_err(MapError::reading(STEPS))?;
        steps
            .set(step as u32, &fd, 0)
            .map_err(MapError::reading(STEPS))?;
    }
    Ok(())
}

/// Removes a tail call target from the `STEPS` map.
#[cfg(feature = "trial")]
pub(crate) fn clear(object: &mut Ebpf, step: Step) -> Result<(), DatapathError> {
    let map = object.map_mut(STEPS).ok_or(DatapathError::Missing(STEPS))?;
    let mut steps = ProgramArray::try_from(map).map_err(MapError::reading(STEPS))?;
    Ok(steps
        .clear_index(&(step as u32))
        .map_err(MapError::reading(STEPS))?)
}
