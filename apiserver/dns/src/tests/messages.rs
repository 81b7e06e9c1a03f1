//! What resolvers get, and how often.

use std::hash::RandomState;
use std::time::Duration;

use domain::base::iana::{Opcode, OptRcode};
use domain::base::{Message, MessageBuilder, Name, Rtype};
use domain::rdata::AllRecordData;

use super::parse;
use crate::fuzz::example_zone;
use crate::{Allowance, Query, RateLimiter, Transport, ZoneSettings};

fn query(name: &str, record_type: Rtype, edns_version: u8) -> Vec<u8> {
    let mut builder = MessageBuilder::new_vec().question();
    builder.header_mut().set_rd(true);
    builder
        .push((parse::<Name<Vec<u8>>>(name), record_type))
        .unwrap();

    let mut builder = builder.additional();
    builder
        .opt(|opt| {
            opt.set_version(edns_version);
            Ok(())
        })
        .unwrap();
    builder.finish()
}

fn respond(query: &[u8]) -> Message<Vec<u8>> {
    let zone = example_zone();
    let bytes = Query::read(query)
        .unwrap()
        .look_up(&zone)
        .encode(Transport::Udp, 0);
    Message::from_octets(bytes).unwrap()
}

/// Returns the response code, and the data of the answers.
fn summary(response: &Message<Vec<u8>>) -> String {
    let answers = response.answer().unwrap().limit_to::<AllRecordData<_, _>>();
    let data = answers.map(|record| record.unwrap().data().to_string());

    let words: Vec<_> = [response.opt_rcode().to_string()]
        .into_iter()
        .chain(data)
        .collect();
    words.join(" ")
}

#[test]
fn each_kind_of_question_gets_its_response() {
    let cases = [
        ("www.mesh.example", Rtype::A, "NOERROR 192.0.2.1"),
        ("wWw.MESH.example", Rtype::AAAA, "NOERROR 2001:db8::1"),
        ("www.mesh.example", Rtype::ANY, "NOERROR 192.0.2.1"),
        ("www.mesh.example", Rtype::HTTPS, "NOERROR"),
        ("www.mesh.example", Rtype::NS, "NOERROR"),
        ("a.b.shop.mesh.example", Rtype::A, "NOERROR 192.0.2.2"),
        ("x.shop.mesh.example", Rtype::AAAA, "NOERROR"),
        (
            "cloud.shop.mesh.example",
            Rtype::TXT,
            "NOERROR lb.example.net.",
        ),
        ("ns.infra.mesh.example", Rtype::AAAA, "NOERROR 2001:db8::53"),
        (
            "mesh.example",
            Rtype::NS,
            "NOERROR ns.infra.mesh.example. ns.example.net.",
        ),
        // Resolvers that minimise their queries ask for these on the way to other names.
        ("mesh.example", Rtype::A, "NOERROR"),
        ("shop.mesh.example", Rtype::A, "NOERROR"),
        ("infra.mesh.example", Rtype::NS, "NOERROR"),
        ("other.mesh.example", Rtype::A, "NXDOMAIN"),
        // This name is below the wildcard of shop, but belongs to another namespace.
        ("pay.shop.mesh.example", Rtype::A, "NXDOMAIN"),
        ("www\\.mesh.example", Rtype::A, "REFUSED"),
        ("notmesh.example", Rtype::A, "REFUSED"),
        ("ns.example.net", Rtype::A, "REFUSED"),
        ("mesh.example", Rtype::AXFR, "REFUSED"),
    ];

    for (name, record_type, expected) in cases {
        let query = query(name, record_type, 0);
        let response = respond(&query);
        assert_eq!(summary(&response), expected, "{name} {record_type}");

        let is_ours = expected != "REFUSED";
        let counts = response.header_counts();
        assert_eq!(response.header().aa(), is_ours, "{name}");
        assert_eq!(
            counts.nscount() == 1,
            is_ours && counts.ancount() == 0,
            "{name}"
        );
        assert!(!response.header().ra());

        let question = 12..query.len() - 11;
        assert_eq!(response.as_slice()[question.clone()], query[question]);
    }
}

#[test]
fn what_is_not_a_plain_query_gets_an_error() {
    let valid = query("www.mesh.example", Rtype::A, 0);

    let mut update = Message::from_octets(valid.clone()).unwrap();
    update.header_mut().set_opcode(Opcode::UPDATE);

    assert_eq!(respond(update.as_slice()).opt_rcode(), OptRcode::NOTIMP);
    assert_eq!(respond(&valid[..20]).opt_rcode(), OptRcode::FORMERR);
    assert_eq!(
        respond(&query("www.mesh.example", Rtype::A, 1)).opt_rcode(),
        OptRcode::BADVERS
    );
}

#[test]
fn a_flood_limits_only_its_own_network_and_name() {
    let mut limiter = RateLimiter::new(RandomState::new());
    let mut check = |client: &str, name: &str, seconds| {
        limiter.check(parse(client), name, Duration::from_secs(seconds))
    };

    let allowances: Vec<_> = (0..250)
        .map(|host| check(&format!("192.0.2.{host}"), "www", 1))
        .collect();
    let count = |kind| allowances.iter().filter(|other| **other == kind).count();
    assert_eq!(
        [Allowance::Respond, Allowance::Truncate, Allowance::Drop].map(count),
        [100, 75, 75]
    );
    assert_ne!(check("::ffff:192.0.2.1", "www", 1), Allowance::Respond);

    // Each case has two queries, because one of them may hash to the flood's counter.
    for others in [
        [("192.0.3.1", "www"), ("192.0.4.1", "www")],
        [("192.0.2.1", "api"), ("192.0.2.1", "cart")],
    ] {
        let allowances = others.map(|(client, name)| check(client, name, 1));
        assert!(allowances.contains(&Allowance::Respond));
    }
    assert_eq!(check("192.0.2.1", "www", 2), Allowance::Respond);
}

#[test]
fn settings_that_cannot_work_are_named() {
    let cases: [(&[&str], &[&str], &str); 4] = [
        (&[], &[], "has no name server"),
        (&["ns.mesh.example"], &[], "add its addresses"),
        (&["ns.example"], &["www=shop@a"], "write the whole name"),
        (
            &["ns.example"],
            &["mesh.example=a@a", "mesh.example=b@a"],
            "two owners",
        ),
    ];

    for (name_servers, owners, expected) in cases {
        let name_servers = name_servers.iter().copied().map(parse).collect();
        let owners = owners.iter().copied().map(parse).collect();

        let error = ZoneSettings::new(parse("mesh.example"), name_servers, owners, 5).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn a_query_for_any_type_finds_a_record_at_the_apex() {
    let answer = |record_type| summary(&respond(&query("mesh.example", record_type, 0)));

    assert_ne!(answer(Rtype::ANY), "NOERROR");
    assert_eq!(answer(Rtype::ANY), answer(Rtype::SOA));
}
