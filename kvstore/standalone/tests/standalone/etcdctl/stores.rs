//! The stores that etcdctl runs against: `landbridge-kvstore` or etcd, with one or several members.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use landbridge_lab::{Etcd, EtcdMember, wait_until};
use serde_json::Value;

use super::command::{Etcdctl, Line};
use super::normal::normalize;
use crate::program::store;

const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Debug)]
pub(crate) enum Program {
    Landbridge,
    Etcd(PathBuf),
}

impl Program {
    fn command(&self) -> Command {
        match self {
            Self::Landbridge => store(&[]),
            Self::Etcd(path) => Command::new(path),
        }
    }

    fn name(&self) -> &'static str {
        match self {
            Self::Landbridge => "landbridge",
            Self::Etcd(_) => "etcd",
        }
    }
}

/// The members of a cluster.
pub(crate) struct Stores {
    is_landbridge: bool,
    members: Vec<Member>,
    /// The file for `snapshot save`.
    saved: PathBuf,
}

struct Member {
    peer_url: String,
    etcd: Etcd,
}

impl Stores {
    /// Starts `size` members, and waits until all are ready.
    pub(crate) fn start(program: &Program, size: usize, dir: &Path, more: &[&str]) -> Self {
        let start = |member: EtcdMember| {
            let mut command = program.command();
            command.args(["--bcrypt-cost", "4"]).args(more);
            Member {
                etcd: member.spawn(command).unwrap(),
                peer_url: member.peer_url,
            }
        };
        let plan = EtcdMember::cluster(&dir.join(program.name()), size).unwrap();
        let mut members: Vec<Member> = plan.into_iter().map(start).collect();
        for member in &mut members {
            member.etcd.wait_until_ready().unwrap();
        }
        Self {
            is_landbridge: matches!(program, Program::Landbridge),
            members,
            saved: dir.join(format!("{}.saved", program.name())),
        }
    }

    /// All endpoints in the format of etcdctl.
    pub(crate) fn endpoints(&self) -> String {
        self.members
            .iter()
            .map(|member| member.etcd.endpoint.as_str())
            .collect::<Vec<_>>()
            .join(",")
    }

    /// Waits until each member knows the client URLs of all others, which followers may apply later.
    fn wait_until_known(&self, etcdctl: &Etcdctl) {
        for member in &self.members {
            wait_until(
                &format!("{} to know all members", member.etcd.endpoint),
                || {
                    let output = etcdctl.run(&member.etcd.endpoint, &Line::parse("member list"));
                    let knows_all = self
                        .members
                        .iter()
                        .all(|member| output.contains(&member.etcd.endpoint));
                    if knows_all { Ok(()) } else { Err(output) }
                },
            );
        }
    }

    /// The IDs of the members, and that of the leader, once all members know it.
    fn ids(&self, etcdctl: &Etcdctl) -> (Vec<String>, String) {
        wait_until("the members to elect a leader", || {
            let output = etcdctl.run(&self.endpoints(), &Line::parse("endpoint status -w json"));
            let all: Value = output
                .lines()
                .next()
                .and_then(|line| serde_json::from_str(line).ok())
                .unwrap_or_default();
            let statuses: Vec<&Value> = all
                .as_array()
                .into_iter()
                .flatten()
                .map(|one| &one["Status"])
                .collect();
            let number = |value: &Value| value.as_u64().map(|number| format!("{number:x}"));
            let ids: Option<Vec<String>> = statuses
                .iter()
                .map(|status| number(&status["header"]["member_id"]))
                .collect();
            // etcdctl omits the field if there is no leader.
            let leaders: Option<BTreeSet<String>> = statuses
                .iter()
                .map(|status| number(&status["leader"]))
                .collect();
            if let (Some(ids), Some(mut leaders)) = (ids, leaders)
                && ids.len() == self.members.len()
                && leaders.len() == 1
            {
                return Ok((ids, leaders.pop_first().unwrap()));
            }
            Err(output)
        })
    }

    /// The normalized output of each command in the script.
    pub(crate) fn outputs(&self, etcdctl: &Etcdctl, script: &str) -> Vec<String> {
        let saved = self.saved.display().to_string();
        let mut places = vec![("FILE".to_owned(), saved.clone())];
        let mut placeholders = vec![(saved, "FILE".to_owned())];
        for (number, member) in self.members.iter().enumerate() {
            places.push((format!("URL{number}"), member.etcd.endpoint.clone()));
            placeholders.push((member.etcd.endpoint.clone(), format!("URL{number}")));
            places.push((format!("PEER{number}"), member.peer_url.clone()));
            placeholders.push((member.peer_url.clone(), format!("PEER{number}")));
        }
        let is_cluster = self.members.len() > 1;
        if is_cluster {
            self.wait_until_known(etcdctl);
            let (ids, leader) = self.ids(etcdctl);
            if ids[0] != leader {
                etcdctl.run(
                    &self.endpoints(),
                    &Line::parse(&format!("move-leader {}", ids[0])),
                );
            }
            places.extend(
                ids.into_iter()
                    .enumerate()
                    .map(|(number, id)| (format!("ID{number}"), id)),
            );
        }
        let fill = |line: &str, places: &[(String, String)]| {
            places.iter().fold(line.to_owned(), |line, (name, value)| {
                line.replace(name, value)
            })
        };
        let (mut lease, mut member) = (String::new(), String::new());
        let mut all = Vec::new();
        for line in commands(script) {
            let line = fill(line, &places)
                .replace("LEASE", &lease)
                .replace("MEMBER", &member);
            let text = etcdctl.run(&self.endpoints(), &Line::parse(&line));
            let second = |begin: &str| {
                text.lines()
                    .find_map(|line| line.strip_prefix(begin)?.split_whitespace().next())
            };
            if let Some(granted) = second("lease ").filter(|_| text.contains(" granted ")) {
                granted.clone_into(&mut lease);
            }
            if let Some(added) = second("Member ").filter(|_| text.contains(" added ")) {
                added.clone_into(&mut member);
            }
            let mut text = normalize(&fill(&text, &placeholders));
            // Members are in the order of their IDs.
            if is_cluster || line.starts_with("member list") {
                let mut lines: Vec<&str> = text.lines().collect();
                lines.sort_unstable();
                text = lines.join("\n");
            }
            all.push(text);
        }
        all
    }

    /// Shuts down all members.
    pub(crate) fn stop(self) {
        for mut member in self.members {
            let ended = member.etcd.process.terminate(SHUTDOWN_TIMEOUT).unwrap();
            // etcd shuts down and then ends by the signal, without an exit code.
            assert_eq!(ended.code(), self.is_landbridge.then_some(0), "{ended}");
        }
    }
}

/// The lines of a script without comments.
pub(crate) fn commands(script: &str) -> impl Iterator<Item = &str> {
    script.lines().filter(|line| !line.starts_with('#'))
}
