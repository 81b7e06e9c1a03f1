//! `clusterctl demo clean`: removes labs that a crash left behind.

use clap::Args;
use landbridge_output::print_line;

/// Remove labs that a killed process left behind
///
/// Labs that `up` has created and labs that are in use are kept.
#[derive(Args)]
pub(crate) struct Clean {}

impl Clean {
    #[expect(clippy::unused_self, reason = "every subcommand is run the same way")]
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let removed = landbridge_lab::remove_stale()?;
        if removed.is_empty() {
            print_line("nothing to clean")?;
        }
        removed
            .iter()
            .try_for_each(|name| print_line(format_args!("removed lab {name}")))
    }
}
