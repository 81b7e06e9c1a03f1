//! Replays the inputs that the repository keeps for a fuzz target.

use std::cell::Cell;
use std::fs;
use std::panic::{self, AssertUnwindSafe};
use std::path::Path;
use std::sync::Once;

thread_local! {
    /// How often this thread has panicked.
    static PANICS: Cell<usize> = const { Cell::new(0) };
}

/// Runs a fuzz harness with each file in `tests/fuzz/corpus/<target>`.
///
/// The harness returns whether the code under test has accepted the input. That has to match the
/// file name, which starts with `accepted-` or `rejected-`. Without this check, a change of a format
/// could turn the whole corpus into inputs that fail at their first byte.
///
/// # Panics
/// Panics if the corpus has no accepted input, if an input has another result than its name says,
/// or if the harness panics. As under libFuzzer, a panic that the harness catches counts, too, such
/// as a panic in a Tokio task on this thread.
pub fn replay_corpus(target: &str, harness: fn(&[u8]) -> bool) {
    count_panics();

    let folder = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../fuzz/corpus")
        .join(target);
    let entries = fs::read_dir(&folder)
        .unwrap_or_else(|error| panic!("cannot list {}: {error}", folder.display()));

    let mut failures = Vec::new();
    let mut has_accepted_input = false;
    for entry in entries {
        let entry = entry.expect("the corpus can be listed");
        let name = entry.file_name().to_string_lossy().into_owned();
        let input = fs::read(entry.path()).expect("the corpus can be read");

        let panics_before = PANICS.get();
        let result = panic::catch_unwind(AssertUnwindSafe(|| harness(&input)));
        let outcome = match result {
            Ok(true) if PANICS.get() == panics_before => "accepted",
            Ok(false) if PANICS.get() == panics_before => "rejected",
            _ => "a cause of a panic",
        };

        has_accepted_input |= outcome == "accepted";
        if !name.starts_with(outcome) {
            failures.push(format!("{target}/{name} is {outcome}"));
        }
    }

    failures.sort();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert!(has_accepted_input, "{target} has no accepted input");
}

fn count_panics() {
    static INSTALL_HOOK: Once = Once::new();

    INSTALL_HOOK.call_once(|| {
        let print_panic = panic::take_hook();
        panic::set_hook(Box::new(move |details| {
            PANICS.set(PANICS.get() + 1);
            print_panic(details);
        }));
    });
}
