use proptest::collection::vec;
use proptest::prelude::*;
use serde_json::json;

use super::*;
use crate::protocols::kafka::layouts::{Field, Kind};
use crate::rules::tests::access;

/// Writes a structure. Each list gets these topics, with two partitions each.
fn write(out: &mut Vec<u8>, format: Format, fields: &[Field], topics: &[&str]) {
    let len = |out: &mut Vec<u8>, len: usize, width| {
        if format.is_flexible {
            out.push(u8::try_from(len + 1).unwrap());
        } else {
            out.put_uint(len as u64, width);
        }
    };
    for Field(kind, ..) in fields
        .iter()
        .filter(|Field(_, first, last)| (*first..=*last).contains(&format.version))
    {
        match *kind {
            Kind::Fixed(size) | Kind::Unset(size) => out.put_bytes(7, size),
            Kind::Index | Kind::MaxWait => out.put_i32(100),
            Kind::Error | Kind::Acks => out.put_i16(1),
            Kind::Session => out.put_i64(5 << 32),
            Kind::Text | Kind::Name => {
                len(out, topics[0].len(), 2);
                out.extend(topics[0].bytes());
            }
            Kind::Bytes | Kind::Ints => len(out, 0, 4),
            Kind::Indexes => {
                len(out, 2, 4);
                out.extend([100, 100].map(i32::to_be_bytes).as_flattened());
            }
            Kind::Array(fields) | Kind::Partitions(fields) => {
                len(out, 2, 4);
                (0..2).for_each(|_| write(out, format, fields, topics));
            }
            Kind::Topics(fields) => {
                len(out, topics.len(), 4);
                for topic in topics {
                    write(out, format, fields, &[topic]);
                }
            }
            Kind::Names => {
                len(out, topics.len(), 4);
                for topic in topics {
                    len(out, topic.len(), 2);
                    out.extend(topic.bytes());
                }
            }
        }
    }
    out.put_bytes(0, format.is_flexible.into());
}

/// Returns a request and a response with these topics, for each version of each API.
fn messages(topics: &[&str]) -> Vec<[Bytes; 2]> {
    let versions = Layout::all().flat_map(|(api, layout)| {
        (0..=layout.max_version).map(move |version| (api, layout, version))
    });
    let messages = versions.map(|(api, layout, version)| {
        let format = Format {
            version,
            is_flexible: version >= layout.flexible,
        };
        let header = [api.0, version, 0, 9, 0].map(i16::to_be_bytes).concat();
        [
            (header, layout.request),
            (vec![0, 0, 0, 9], layout.response),
        ]
        .map(|(mut message, fields)| {
            message.put_bytes(0, format.is_flexible.into());
            write(&mut message, format, fields, topics);
            message.into()
        })
    });
    messages.collect()
}

fn names(checked: &Checked<'_>) -> Vec<Bytes> {
    checked
        .verdicts
        .iter()
        .filter_map(|(name, _)| name.clone())
        .collect()
}

#[test]
fn the_broker_gets_only_allowed_topics_and_the_client_an_error_for_the_others() {
    let (rules, open) = (
        access(&json!({"kafka": [{"topic": "good"}]})),
        access(&json!({"kafka": [{}]})),
    );
    for ([request, _], [_, response]) in messages(&["bad", "good"])
        .iter()
        .zip(messages(&["good", "unasked"]))
    {
        let checked = check(&rules, request).unwrap();
        let Reply::Corrected(denied, Duration::ZERO) = &checked.reply else {
            assert!(
                matches!(checked.reply, Reply::Unchanged) && !checked.header.api.acts_on_topics(),
                "{:?}",
                checked.header
            );
            continue;
        };
        let forwarded = names(&check(&open, &checked.forwarded.concat().into()).unwrap());
        assert!(
            !forwarded.is_empty() && forwarded.iter().all(|name| name == "good"),
            "{:?}",
            checked.header
        );
        let (pieces, _) = checked.header.correct(&rules, denied, &response).unwrap();
        let (_, topics) = checked
            .header
            .correct(&open, &[], &pieces.concat().into())
            .unwrap();
        let found: Vec<_> = topics
            .iter()
            .map(|topic| (topic.name.clone().unwrap(), topic.error_code))
            .collect();
        assert_eq!(
            found[..2],
            [("bad".into(), 29), ("good".into(), 1)],
            "{:?}",
            checked.header
        );
        assert!(
            found.iter().all(|(name, _)| name != "unasked")
                && topics[0].partitions == denied[0][0].partitions
        );
    }
}

#[test]
fn requests_whose_topics_are_hidden_need_a_rule_for_all_topics() {
    let reply = |rule: &serde_json::Value, numbers: [i16; 2]| {
        let request = [numbers[0], numbers[1], 0, 9, -1]
            .map(i16::to_be_bytes)
            .concat()
            .into();
        format!(
            "{:?}",
            check(&access(&json!({"kafka": [rule]})), &request)
                .unwrap()
                .reply
        )
    };
    let (one, all) = (
        json!({"role": "consume", "topic": "good"}),
        json!({"role": "consume"}),
    );
    assert_eq!(
        [reply(&one, [78, 1]), reply(&all, [78, 1])],
        ["Close", "Unchanged"]
    );
    assert_eq!(
        [
            reply(&all, [1, 13]),
            reply(&all, [17, 0]),
            reply(&one, [17, 1])
        ],
        ["Close", "Close", "Unchanged"]
    );
    assert_eq!(
        [
            reply(&json!({"topic": "good"}), [30, 1]),
            reply(&one, [11, 9])
        ],
        ["Close", "Unchanged"]
    );
    assert!(reply(&one, [22, 4]).ends_with("31)") && reply(&one, [18, 5]).ends_with("35)"));
}

#[test]
fn a_fetch_has_no_session() {
    let rules = access(&json!({"kafka": [{}]}));
    let [request, _] = messages(&["good"])
        .into_iter()
        .find(|[request, _]| request[..4] == [0, 1, 0, 11])
        .unwrap();
    assert_eq!(
        check(&rules, &request).unwrap().forwarded.concat()[27..35],
        [0, 0, 0, 0, 255, 255, 255, 255]
    );
}

proptest! {
    #![proptest_config(ProptestConfig { cases: ProptestConfig::default().cases * 8, ..ProptestConfig::default() })]

    /// Fuzzes the reader with damaged messages.
    #[test]
    fn no_message_panics_or_brings_a_denied_topic_to_the_broker(
        [request, response] in proptest::sample::select(messages(&["bad", "good", "worse"])),
        changes in vec((any::<proptest::sample::Index>(), prop_oneof![0..4_u8, 127..130_u8, any::<u8>()], any::<bool>()), 1..4),
    ) {
        let (rules, open) = (access(&json!({"kafka": [{"topic": "good"}]})), access(&json!({"kafka": [{}]})));
        let [damaged_request, damaged_response] = [&request, &response].map(|message| {
            let mut message = message.to_vec();
            for (at, byte, is_inserted) in &changes {
                let at = at.index(message.len());
                message.splice(at..at + usize::from(!is_inserted), [*byte]);
            }
            Bytes::from(message)
        });
        if let Some(checked) = check(&rules, &damaged_request).filter(|checked| !checked.forwarded.is_empty()) {
            let again = check(&open, &checked.forwarded.concat().into()).unwrap();
            prop_assert!(names(&again).iter().all(|name| name == "good"));
        }
        let checked = check(&rules, &request).unwrap();
        checked.header.correct(&rules, &[], &damaged_response);
        Header { api: KafkaApi::API_VERSIONS, ..checked.header }.lower_versions(&damaged_response);
    }
}
