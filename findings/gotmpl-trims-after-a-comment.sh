#!/usr/bin/env bash
# In the crate gotmpl, a comment with only a left trim marker also trims the white space on its right.
#
# Seen with gotmpl 0.6.1 and Go 1.27.5, for the template "a\n{{- /* note */}}\nb":
#
#   Go: "a\nb"
#   gotmpl: "ab"
#
# Helm charts often have such comments on a line of their own. A chart that Helm renders correctly then loses the line
# break after the comment, and two lines of YAML become one.
#
# This script needs cargo and go. It fails if the behaviour changes.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"

cat > main.go <<'END'
package main

import (
	"fmt"
	"strings"
	"text/template"
)

func main() {
	var output strings.Builder
	parsed := template.Must(template.New("comment").Parse("a\n{{- /* note */}}\nb"))
	if err := parsed.Execute(&output, nil); err != nil {
		panic(err)
	}
	fmt.Printf("Go: %q\n", output.String())
}
END

mkdir src
cat > Cargo.toml <<'END'
[package]
name = "render"
edition = "2024"

[dependencies]
gotmpl = "=0.6.1"
END
cat > src/main.rs <<'END'
fn main() {
    let parsed = gotmpl::Template::new("comment").parse("a\n{{- /* note */}}\nb").unwrap();
    println!("gotmpl: {:?}", parsed.execute_to_string(&gotmpl::Value::Nil).unwrap());
}
END

output=$(go run main.go && CARGO_TARGET_DIR="$folder/target" cargo run --quiet)
echo "$output"
if [ "$output" != 'Go: "a\nb"'$'\n''gotmpl: "ab"' ]; then
  echo "the behaviour has changed" >&2
  exit 1
fi
