use landbridge_api::hubble::flow::layer4::Protocol;
use landbridge_api::hubble::flow::{Endpoint, Layer4, Tcp, Verdict, Workload};

use super::*;

fn flow() -> flow::Flow {
    let source = Endpoint {
        namespace: "shop".to_owned(),
        labels: vec!["k8s:app=web".to_owned()],
        workloads: vec![Workload {
            name: "web".to_owned(),
            kind: String::new(),
        }],
        ..Endpoint::default()
    };
    let tcp = Tcp {
        source_port: 40_000,
        destination_port: 80,
        flags: None,
    };
    flow::Flow {
        verdict: Verdict::Dropped.into(),
        source: Some(source),
        l4: Some(Layer4 {
            protocol: Some(Protocol::Tcp(tcp)),
        }),
        is_reply: Some(false),
        ..flow::Flow::default()
    }
}

fn matches(text: &str, flow: &flow::Flow) -> bool {
    any_matches(&[Expression::parse(text).unwrap()], flow)
}

#[test]
fn an_expression_reads_the_fields_of_a_flow() {
    for text in [
        "_flow.verdict == Verdict.DROPPED && _flow.verdict != flow.Verdict.FORWARDED",
        "_flow.l4.TCP.destination_port == uint(80) && _flow.l4.TCP.source_port > 1024",
        "_flow.l4.TCP.destination_port in [80, 443]",
        "has(_flow.l4.TCP) && !has(_flow.l4.UDP) && !has(_flow.destination.namespace)",
        "_flow.destination.namespace == '' && _flow.l4.UDP.source_port == 0",
        "'k8s:app=web' in _flow.source.labels && size(_flow.source.labels) == 1",
        "_flow.source.labels.exists(label, label.startsWith('k8s:app='))",
        "_flow.source.workloads.all(w, w.name == 'web' && w.kind == '')",
        "_flow.source.workloads[0].name.contains('e')",
        "_flow.is_reply ? false : _flow.source.namespace.endsWith('op')",
    ] {
        assert!(matches(text, &flow()), "{text}");
        assert!(!matches(&format!("!({text})"), &flow()), "{text}");
    }
}

#[test]
fn a_missing_value_is_no_match() {
    for text in [
        "_flow.is_reply",
        "_flow.is_reply == false",
        "_flow.source.labels[0] != 'a'",
    ] {
        assert!(!matches(text, &flow::Flow::default()), "{text}");
    }
}

#[test]
fn wrong_and_expensive_expressions_are_errors() {
    let deep = format!("{}true{}", "[".repeat(20), "]".repeat(20));
    let chain = format!("true{}", " == true".repeat(20));
    for (text, expected) in [
        ("_flow.verdict ==", "column"),
        (
            "_flow.sorce.namespace == 'a'",
            "Flow has no field sorce: use time, verdict",
        ),
        ("verdict == 1", "verdict is unknown"),
        ("_flow.verdict == Verdict.DROP", "there is no Verdict.DROP"),
        (
            "_flow.verdict == 'DROPPED'",
            "== is not available for number and string",
        ),
        ("_flow.node_name", "the result is a string"),
        (
            "_flow.source.labels.exists(label, label)",
            "|| is not available for bool and string",
        ),
        ("_flow.node_name + 'a' == 'b'", "+ is not available"),
        ("_flow.node_name.matches('a')", "matches is not available"),
        ("[1].all(a, [1].all(b, a == b))", "within another one"),
        ("size([1].map(a, a)) == 1", "a list needs values"),
        (&deep, "recursion limit exceeded"),
        (&chain, "at most 16 levels"),
        (&" ".repeat(2000), "at most 1024 bytes"),
    ] {
        let error = Expression::parse(text).err().expect(text).to_string();
        assert!(error.contains(expected), "{error}");
    }
}
