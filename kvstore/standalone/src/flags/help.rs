//! The output of `--help` and `--version`.

use std::env::consts::{ARCH, OS};
use std::fmt::Write;

use landbridge_kvstore_server::ETCD_VERSION;

use super::{Effect, Flag, GROUPS, Kind, all};

/// Returns the output of `--version`: the compatible etcd version, followed by the Landbridge
/// version. The format matches etcd's, because scripts parse it.
pub(crate) fn version() -> String {
    // Translate the CPU architecture to its Go name, which is what etcd reports.
    let arch = match ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    format!(
        "etcd Version: {ETCD_VERSION}\nGit SHA: none\nGo Version: none\nGo OS/Arch: {OS}/{arch}\n\
         landbridge-kvstore Version: {}\n",
        env!("CARGO_PKG_VERSION")
    )
}

const ABOUT: &str = "\
A key-value store that replaces etcd. It has the same API, flags and environment variables.

Usage:
  landbridge-kvstore [flags]             Run the store until SIGTERM
  landbridge-kvstore snapshot --help     Verify, inspect and restore the files of `etcdctl snapshot save`
  landbridge-kvstore --version           Print the version

Example:
  landbridge-kvstore --data-dir /var/lib/kvstore
        Serves clients at http://localhost:2379

Each flag has an environment variable: ETCD_DATA_DIR is --data-dir. The flag takes precedence.
A switch needs no value: --debug means --debug=true.
Flags that have, or had, the prefix --experimental- in etcd are accepted with and without it.
";

/// Returns the output of `--help`, which lists all flags by group with their descriptions and
/// defaults. Flags that have no effect are listed with the reason.
pub(crate) fn help() -> String {
    let mut text = ABOUT.to_owned();
    for group in GROUPS {
        let mut flags = group
            .flags
            .iter()
            .filter(|flag| !is_unsupported(flag))
            .peekable();
        if flags.peek().is_some() {
            // The result is ignored because writing to a `String` cannot fail.
            let _ = writeln!(text, "\n{}:", group.title);
        }
        flags.for_each(|flag| describe(flag, &mut text));
    }

    text.push_str("\nNot supported, refused when a new member starts:\n");
    list_by_reason(&mut text, |effect| {
        matches!(effect, Effect::RefusedOnFirstStart(_))
    });

    text.push_str("\nAccepted for compatibility with etcd, without effect:\n");
    list_by_reason(&mut text, |effect| matches!(effect, Effect::Ignored(_)));
    text
}

fn is_unsupported(flag: &Flag) -> bool {
    matches!(
        flag.effect,
        Effect::Ignored(_) | Effect::RefusedOnFirstStart(_)
    )
}

/// Lists the selected flags, grouped by the reason why they are ignored or refused. Each flag
/// starts its own line, because scripts search the help for such lines.
fn list_by_reason(text: &mut String, is_selected: impl Fn(Effect) -> bool) {
    let mut effects: Vec<Effect> = Vec::new();
    for flag in all().filter(|flag| is_selected(flag.effect)) {
        if !effects.contains(&flag.effect) {
            effects.push(flag.effect);
        }
    }

    for effect in effects {
        for flag in all().filter(|flag| flag.effect == effect) {
            let _ = writeln!(text, "  --{}", flag.name);
        }
        if let Effect::Ignored(why) | Effect::RefusedOnFirstStart(why) = effect {
            let _ = writeln!(text, "        Reason: {why}");
        }
    }
}

fn describe(flag: &Flag, text: &mut String) {
    let doc = match flag.effect {
        Effect::Refused(why) => format!("Only the default is accepted: {why}"),
        _ => flag.doc.to_owned(),
    };
    let default = match flag.default {
        "" | "false" => String::new(),
        // Omit etcd's default if the flag's description already states this store's default.
        _ if doc.contains("(default") => String::new(),
        default => format!(" (default {default})"),
    };
    let _ = writeln!(
        text,
        "  --{}{}\n        {doc}{default}",
        flag.name,
        value_name(flag)
    );
}

/// Returns the placeholder that `--help` prints after a flag's name, with a leading space.
fn value_name(flag: &Flag) -> String {
    match flag.kind {
        Kind::Switch | Kind::Anything => String::new(),
        Kind::Number | Kind::Integer => " N".to_owned(),
        Kind::Duration => " DURATION".to_owned(),
        Kind::Choice(choices) => format!(" {}", choices.join("|")),
        Kind::Text if flag.name.ends_with("-urls") => " URLS".to_owned(),
        Kind::Text if flag.name.ends_with("-dir") => " DIR".to_owned(),
        Kind::Text if flag.name.ends_with("-file") => " FILE".to_owned(),
        Kind::Text => " TEXT".to_owned(),
    }
}
