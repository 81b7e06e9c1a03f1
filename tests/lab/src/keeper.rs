//! The process of `clusterctl demo up --until-exit` and `demo lab --until-exit`. The lab is stale after it has ended.

use std::fs;

use serde::{Deserialize, Serialize};

/// A process. The start time distinguishes it from a later one with the same ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Keeper {
    id: u32,
    /// In clock ticks since boot, see proc(5).
    start_time: u64,
}

impl Keeper {
    /// Returns the process `id`, if it runs.
    pub(crate) fn find(id: u32) -> Option<Self> {
        let stat = fs::read_to_string(format!("/proc/{id}/stat")).ok()?;
        Some(Self {
            id,
            start_time: parse_start_time(&stat)?,
        })
    }

    pub(crate) fn is_alive(self) -> bool {
        Self::find(self.id) == Some(self)
    }
}

/// Reads field 22 of `/proc/<pid>/stat`. Returns `None` for a zombie, which has ended but still has an entry.
///
/// The process name in field 2 may contain spaces and parentheses, so the fields are counted from the last
/// parenthesis.
fn parse_start_time(stat: &str) -> Option<u64> {
    let (_, after_name) = stat.rsplit_once(") ")?;
    let mut fields = after_name.split(' ');
    let state = fields.next()?;
    if state == "Z" {
        None
    } else {
        fields.nth(18)?.parse().ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_process_with_the_same_id_does_not_match() {
        let own = Keeper::find(std::process::id()).unwrap();
        assert!(own.is_alive());
        assert!(
            !Keeper {
                start_time: own.start_time + 1,
                ..own
            }
            .is_alive()
        );
        assert_eq!(Keeper::find(u32::MAX), None);
    }

    #[test]
    fn the_start_time_is_found_after_a_name_with_parentheses() {
        let fields = "S 1 5 5 0 -1 4194560 100 0 0 0 1 2 0 0 20 0 1 0 4711 1000";
        assert_eq!(parse_start_time(&format!("5 (a) b) {fields}")), Some(4711));
        assert_eq!(
            parse_start_time(&format!("5 (a) {}", fields.replace('S', "Z"))),
            None
        );
    }
}
