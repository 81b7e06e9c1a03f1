//! Converts between [`Problem`] and its wire format in a status response.
//!
//! The response has a list of texts and a parallel list of check codes. Other versions of
//! `clusterctl`, and scripts that read `clusterctl status -o json`, rely on this format.

use landbridge_checks::Problem;

use crate::admin::GetStatusResponse;

impl GetStatusResponse {
    /// Sets the cluster problems that this status response reports, replacing any previous list.
    pub fn set_problems(&mut self, problems: Vec<Problem>) {
        (self.problem_codes, self.problems) = problems
            .into_iter()
            .map(|problem| (problem.code, problem.text))
            .unzip();
    }

    /// Returns the cluster problems in this status response. A problem's check code is empty if the
    /// apiserver did not send one.
    pub fn iter_problems(&self) -> impl Iterator<Item = Problem> {
        let mut codes = self.problem_codes.iter();
        self.problems.iter().map(move |text| Problem {
            code: codes.next().cloned().unwrap_or_default(),
            text: text.clone(),
        })
    }
}

#[cfg(test)]
mod tests {
    use landbridge_checks as checks;

    use super::*;

    #[test]
    fn known_and_unknown_checks_travel_as_parallel_lists() {
        let problems = vec![
            Problem::new(&checks::AGENTS, "no report"),
            Problem {
                code: "M9999".to_owned(),
                text: "something new".to_owned(),
            },
        ];
        let mut status = GetStatusResponse::default();
        status.set_problems(problems.clone());

        assert_eq!(status.problems, ["no report", "something new"]);
        assert_eq!(status.problem_codes, ["M0302", "M9999"]);
        assert_eq!(status.iter_problems().collect::<Vec<_>>(), problems);
    }

    #[test]
    fn a_problem_from_an_apiserver_without_codes_is_kept() {
        let status = GetStatusResponse {
            problems: vec!["no report".to_owned()],
            ..GetStatusResponse::default()
        };

        let problem = status.iter_problems().next().unwrap();
        assert_eq!(problem.text, "no report");
        assert!(!problem.has_code());
    }
}
