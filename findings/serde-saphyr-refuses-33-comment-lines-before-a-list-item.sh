#!/usr/bin/env bash
# serde-saphyr refuses valid YAML if more than 32 lines of comments stand between a key and the first item of its list.
#
# Seen with serde-saphyr 2.1.1 and its default features, which kube-client turns on:
#
#   32 lines: ok
#   33 lines: error
#
# Published network policies have such comments before their first rule. The limit is `max_buffered_comment_events` in the
# budget of the parser, and applies even if no type asks for comments.
#
# This script needs cargo. It fails if the behaviour changes.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"

cargo init --quiet --vcs none --name measure
cargo add --quiet serde-saphyr@=2.1.1
cat > src/main.rs <<'END'
use std::collections::BTreeMap;

fn main() {
    for lines in [32, 33] {
        let text = format!("ports:\n{}- 53\n", "# a note\n".repeat(lines));
        let read = serde_saphyr::from_str::<BTreeMap<String, Vec<u16>>>(&text);
        println!("{lines} lines: {}", if read.is_ok() { "ok" } else { "error" });
    }
}
END
seen=$(cargo run --quiet)
echo "$seen"
[ "$seen" = $'32 lines: ok\n33 lines: error' ] || { echo "the behaviour has changed" >&2; exit 1; }
