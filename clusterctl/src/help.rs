//! Groups the commands in `clusterctl --help` by task, as kubectl does.
//!
//! clap lists all subcommands under one heading, so the list is part of the help template instead.

use std::fmt::Write as _;

use clap::Command;

struct Group {
    heading: &'static str,
    commands: &'static [&'static str],
}

const GROUPS: [Group; 7] = [
    Group {
        heading: "Installation commands",
        commands: &[
            "demo",
            "install",
            "upgrade",
            "uninstall",
            "migrate",
            "from-cilium",
        ],
    },
    Group {
        heading: "Peering commands",
        commands: &[
            "connect",
            "disconnect",
            "apply",
            "invite",
            "invites",
            "join",
            "node-cidrs",
            "transit",
        ],
    },
    Group {
        heading: "Status commands",
        commands: &["status", "events", "nodes", "peers", "version"],
    },
    Group {
        heading: "Traffic management commands",
        commands: &["services", "drain", "undrain", "drill"],
    },
    Group {
        heading: "Observability commands",
        commands: &["observe", "top", "ui", "forward"],
    },
    Group {
        heading: "Troubleshooting commands",
        commands: &[
            "why",
            "check",
            "explain",
            "connectivity",
            "bpf",
            "bgp",
            "prune",
            "report",
        ],
    },
    Group {
        heading: "Security commands",
        commands: &["policy", "certs", "replace-ca", "rotate-keys"],
    },
];

/// Returns `program` with a help text that lists its subcommands in groups.
pub(crate) fn with_command_groups(program: Command) -> Command {
    let header = *program.get_styles().get_header();
    let literal = *program.get_styles().get_literal();
    let name_width = grouped_names().map(str::len).max().unwrap_or_default();

    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for group in &GROUPS {
        let _ = writeln!(template, "\n{header}{}:{header:#}", group.heading);

        for name in group.commands {
            let summary = program
                .find_subcommand(name)
                .and_then(Command::get_about)
                .cloned()
                .unwrap_or_default();
            let _ = writeln!(
                template,
                "  {literal}{name:name_width$}{literal:#}  {summary}"
            );
        }
    }
    let _ = write!(
        template,
        "\n{header}Options:{header:#}\n{{options}}{{after-help}}"
    );

    program.help_template(template)
}

fn grouped_names() -> impl Iterator<Item = &'static str> {
    GROUPS.iter().flat_map(|group| group.commands).copied()
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::Args;

    #[test]
    fn each_visible_command_is_in_exactly_one_group() {
        let program = Args::command();
        let mut visible: Vec<_> = program
            .get_subcommands()
            .filter(|command| !command.is_hide_set())
            .map(Command::get_name)
            .collect();
        let mut grouped: Vec<_> = grouped_names().collect();

        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }
}
