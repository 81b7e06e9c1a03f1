//! Decides which tests `cargo xtask test` runs. This module does no I/O.
//!
//! A test in a module named `full` runs only with `--full`, and a test in a module named `guest`
//! runs only with `--kernel`. All other tests form the default suite, which gates CI.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::parts::{Need, PARTS, Part, guest};
use crate::setup::{Extra, Linux};

/// The suite that a test belongs to, which determines the options that make the test run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Level {
    /// A test of the default suite, which `cargo xtask test` runs with or without `--full`.
    Gate,
    /// A test that runs only with `cargo xtask test --full`.
    Full,
    /// A test that runs only in a virtual machine, started by `--kernel` or by another test.
    Guest,
}

impl Level {
    /// Derives the suite from the module names in a test name or name pattern.
    fn of(path: &str) -> Self {
        let mut modules = path.rsplit("::").skip(1);
        modules
            .find_map(|module| match module {
                "full" => Some(Self::Full),
                "guest" => Some(Self::Guest),
                _ => None,
            })
            .unwrap_or(Self::Gate)
    }
}

/// A test that belongs to a named group ([`Part`]), because it is not in the default suite or needs
/// additional software.
pub(super) struct PartTest {
    /// The test name with its modules, but without the binary.
    name: String,
    part: &'static Part,
}

/// Returns the tests that belong to a named group ([`Part`]), from the output of
/// `cargo nextest list --message-format=json`.
pub(super) fn parse_listing(json: &[u8]) -> serde_json::Result<Vec<PartTest>> {
    #[derive(Deserialize)]
    #[serde(rename_all = "kebab-case")]
    struct Listing {
        rust_suites: BTreeMap<String, Suite>,
    }

    #[derive(Deserialize)]
    #[serde(rename_all = "kebab-case")]
    struct Suite {
        binary_name: String,
        testcases: BTreeMap<String, serde_json::Value>,
    }

    let listing: Listing = serde_json::from_slice(json)?;

    let mut tests = Vec::new();
    for suite in listing.rust_suites.into_values() {
        for name in suite.testcases.into_keys() {
            if let Some(part) = Part::of(&suite.binary_name, &name) {
                tests.push(PartTest { name, part });
            }
        }
    }
    Ok(tests)
}

/// Returns the test group patterns that match no test, for example because a module was renamed.
pub(super) fn unused_patterns(tests: &[PartTest]) -> impl Iterator<Item = &'static str> {
    PARTS
        .iter()
        .map(|part| part.pattern)
        .filter(move |&pattern| tests.iter().all(|test| test.part.pattern != pattern))
}

/// Returns the prerequisites of the default test suite, or of the full suite if `is_full`. This
/// works before any test is built.
pub(super) fn all_needs(is_full: bool) -> Vec<Need> {
    let parts = PARTS
        .iter()
        .filter(|part| is_full || Level::of(part.pattern) == Level::Gate);
    distinct_needs(parts.flat_map(|part| part.needs).copied())
}

/// Returns the tools that every test needs, followed by `additional_needs` without duplicates.
fn distinct_needs(additional_needs: impl Iterator<Item = Need>) -> Vec<Need> {
    let mut needs = vec![Need::Setup(Extra::Tests)];
    for need in additional_needs {
        if !needs.contains(&need) {
            needs.push(need);
        }
    }
    needs
}

/// The options of `cargo xtask test` that select tests, along with all tests in named groups.
#[derive(Clone, Copy)]
pub(super) struct Selection<'a> {
    pub(super) tests: &'a [PartTest],
    /// Substrings of test names, or names of test groups. If empty, the whole suite runs.
    pub(super) filters: &'a [String],
    pub(super) is_full: bool,
    pub(super) kernel: Option<Linux>,
}

impl<'a> Selection<'a> {
    /// Returns the selected tests as a filterset of nextest.
    pub(super) fn filterset(self) -> String {
        let exactly = |test: &PartTest| format!("test(={})", test.name);
        let any_of = |sets: Vec<String>| {
            if sets.is_empty() {
                "none()".to_owned()
            } else {
                sets.join(" | ")
            }
        };

        let ordinary = match (self.filters, self.kernel) {
            ([], None) => vec!["all()".to_owned()],
            (filters, _) => filters
                .iter()
                .map(|filter| format!("test(~{})", escaped(filter)))
                .collect(),
        };
        let in_parts = self.tests.iter().map(exactly).collect();
        let selected = self.selected().map(exactly).collect();

        format!(
            "(({}) - ({})) | {}",
            any_of(ordinary),
            any_of(in_parts),
            any_of(selected)
        )
    }

    /// Returns what must be installed or built for the selected tests, without duplicates.
    pub(super) fn needs(self, is_root: bool) -> Vec<Need> {
        let test_needs = self
            .selected()
            .filter(|test| is_root || !test.part.needs_root)
            .flat_map(|test| test.part.needs)
            .copied();
        distinct_needs(test_needs.chain(self.kernel.map(guest)))
    }

    /// Returns a note for the summary that says how many more matching tests `--full` would run.
    pub(super) fn left_to_full(self) -> Option<String> {
        let mut names: Vec<&str> = self
            .tests
            .iter()
            .filter(|test| Level::of(&test.name) == Level::Full && self.matches(test))
            .map(|test| test.part.name)
            .collect();
        let count = names.len();
        names.sort_unstable();
        names.dedup();

        let is_gate = !self.is_full && self.kernel.is_none();
        (is_gate && count > 0).then(|| format!("--full runs {count} more: {}", names.join(", ")))
    }

    fn selected(self) -> impl Iterator<Item = &'a PartTest> {
        self.tests
            .iter()
            .filter(move |test| self.runs(Level::of(&test.name)) && self.matches(test))
    }

    fn runs(self, level: Level) -> bool {
        match level {
            Level::Gate => self.kernel.is_none(),
            Level::Full => self.kernel.is_none() && self.is_full,
            Level::Guest => self.kernel.is_some(),
        }
    }

    fn matches(self, test: &PartTest) -> bool {
        self.filters.is_empty()
            || self
                .filters
                .iter()
                .any(|filter| test.name.contains(filter) || filter == test.part.name)
    }
}

/// Escapes the characters that would end an argument in a filterset.
fn escaped(word: &str) -> String {
    word.replace('\\', r"\\")
        .replace(')', r"\)")
        .replace(',', r"\,")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::setup::{HELM, LINUX_6_1, LINUX_6_12, LINUX_7_3, PROMETHEUS};

    const TESTS: Need = Need::Setup(Extra::Tests);
    const LISTING: &[u8] = br#"{"rust-suites": {
        "tests::clusters": {"binary-name": "clusters", "testcases": {"full::nodes_join": {}}},
        "tests::suite": {"binary-name": "suite", "testcases": {
            "failover::clients_move": {},
            "hubble::full::hubble_shows_flows": {},
            "install::full::helm_renders": {},
            "kernels::full::programs_load_on_7_3": {},
            "kernels::guest::packets_pass": {},
            "kernels::programs_load_on_6_12": {},
            "monitoring::full::alerts_fire": {},
            "ui::full::the_map_works": {},
            "ui::full::the_page_works": {}
        }}
    }}"#;

    fn needs(filters: &[&str], is_full: bool, is_root: bool) -> Vec<Need> {
        let tests = parse_listing(LISTING).unwrap();
        let filters: Vec<String> = filters.iter().map(|&filter| filter.to_owned()).collect();
        Selection {
            tests: &tests,
            filters: &filters,
            is_full,
            kernel: None,
        }
        .needs(is_root)
    }

    #[test]
    fn only_a_whole_module_name_sets_the_level() {
        assert_eq!(Level::of("full::nodes_join"), Level::Full);
        assert_eq!(Level::of("edge::guest::pods_are_paced"), Level::Guest);
        assert_eq!(Level::of("full_maps::full"), Level::Gate);
    }

    #[test]
    fn patterns_without_a_test_are_reported() {
        let tests = parse_listing(LISTING).unwrap();
        assert!(unused_patterns(&tests).any(|pattern| pattern.ends_with("_on_6_1")));
        assert!(!unused_patterns(&tests).any(|pattern| pattern.ends_with("_on_6_12")));
    }

    #[test]
    fn the_gate_needs_two_kernels_and_no_go_program() {
        assert_eq!(
            all_needs(false),
            [
                TESTS,
                guest(LINUX_6_1),
                guest(LINUX_6_12),
                Need::Package,
                Need::Setup(Extra::Routers)
            ]
        );
    }

    #[test]
    fn a_filter_needs_only_what_its_tests_need() {
        assert_eq!(needs(&["failover"], true, true), [TESTS]);
        assert_eq!(needs(&["hubble"], false, true), [TESTS]);
        assert_eq!(
            needs(&["prometheus"], true, true),
            [TESTS, Need::Setup(Extra::Programs(&PROMETHEUS))]
        );
        assert_eq!(needs(&["on_7_3"], true, true), [TESTS, guest(LINUX_7_3)]);
    }

    #[test]
    fn nothing_is_built_for_tests_that_lack_root() {
        assert_eq!(
            needs(&["kubernetes", "hubble", "helm"], true, false),
            [TESTS, Need::Setup(Extra::Programs(&HELM))]
        );
    }

    #[test]
    fn a_virtual_machine_starts_no_other_one() {
        let tests = parse_listing(LISTING).unwrap();
        let filters = ["kernels".to_owned()];
        let selection = Selection {
            tests: &tests,
            filters: &filters,
            is_full: true,
            kernel: Some(LINUX_6_1),
        };
        assert_eq!(
            selection
                .selected()
                .map(|test| test.name.as_str())
                .collect::<Vec<_>>(),
            ["kernels::guest::packets_pass"]
        );
        assert_eq!(selection.needs(true), [TESTS, guest(LINUX_6_1)]);
    }

    #[test]
    fn the_gate_names_the_matching_tests_that_it_leaves_out() {
        let tests = parse_listing(LISTING).unwrap();
        let filters = ["helm".to_owned(), "browser".to_owned()];
        let gate = Selection {
            tests: &tests,
            filters: &filters,
            is_full: false,
            kernel: None,
        };
        assert_eq!(
            gate.left_to_full().unwrap(),
            "--full runs 3 more: browser, helm"
        );
        assert!(
            gate.filterset()
                .starts_with("((test(~helm) | test(~browser)) - (test(=")
                && gate.filterset().ends_with("| none()")
        );
        assert_eq!(
            Selection {
                is_full: true,
                ..gate
            }
            .left_to_full(),
            None
        );
    }
}
