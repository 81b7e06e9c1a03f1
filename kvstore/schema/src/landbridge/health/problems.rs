//! Converts between [`Problem`] and its wire format in a node report.
//!
//! A problem consists of a message and the code of the health check that found it. Older apiservers
//! require `problems` to be a list of strings, so the codes are sent in a parallel list, which
//! those apiservers ignore. Older agents send no codes, so their problems get a default code for
//! each section of the report.

use landbridge_checks::{self as checks, Check, Problem};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct WireProblems {
    #[serde(rename = "problems")]
    texts: Vec<String>,
    #[serde(rename = "problemCodes", skip_serializing_if = "Vec::is_empty")]
    codes: Vec<String>,
}

impl WireProblems {
    fn into_problems(self, default_check: &Check) -> Vec<Problem> {
        let mut codes = self.codes.into_iter();
        self.texts
            .into_iter()
            .map(|text| match codes.next() {
                Some(code) => Problem { code, text },
                None => Problem::new(default_check, text),
            })
            .collect()
    }
}

pub(super) fn serialize<S: Serializer>(
    problems: &[Problem],
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let (texts, codes) = problems
        .iter()
        .map(|problem| (problem.text.clone(), problem.code.clone()))
        .unzip();
    WireProblems { texts, codes }.serialize(serializer)
}

pub(super) fn deserialize_for_node<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<Problem>, D::Error> {
    Ok(WireProblems::deserialize(deserializer)?.into_problems(&checks::NODE_OBJECTS))
}

pub(super) fn deserialize_for_encryption<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<Problem>, D::Error> {
    Ok(WireProblems::deserialize(deserializer)?.into_problems(&checks::ENCRYPTION))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::{EncryptionReport, LandbridgeRecord, NodeReport};

    fn report_with(problem: Problem) -> NodeReport {
        NodeReport {
            problems: vec![problem],
            encryption: EncryptionReport {
                problems: vec![Problem::new(&checks::ENCRYPTION, "no device")],
                ..EncryptionReport::default()
            },
            ..NodeReport::default()
        }
    }

    #[test]
    fn problems_from_an_older_agent_get_the_check_of_their_section() {
        let value = br#"{"problems": ["no room"], "encryption": {"problems": ["no device"]}}"#;
        let expected = report_with(Problem::new(&checks::NODE_OBJECTS, "no room"));

        assert_eq!(NodeReport::decode("key", value).unwrap(), expected);
    }

    #[test]
    fn an_older_apiserver_finds_plain_strings() {
        let report = report_with(Problem::new(&checks::MAPS, "no room"));
        let value: Value = serde_json::from_slice(&report.encode()).unwrap();

        assert_eq!(value["problems"], json!(["no room"]));
        assert_eq!(value["problemCodes"], json!(["M0305"]));
        assert_eq!(value["encryption"]["problems"], json!(["no device"]));
    }

    #[test]
    fn an_unknown_check_code_is_kept() {
        let report = report_with(Problem {
            code: "M9999".to_owned(),
            text: "something new".to_owned(),
        });

        assert_eq!(NodeReport::decode("key", &report.encode()).unwrap(), report);
    }

    #[test]
    fn missing_lists_and_unknown_fields_are_accepted() {
        let report = NodeReport::decode("key", br#"{"futureField": 1}"#).unwrap();

        assert_eq!(report, NodeReport::default());
    }
}
