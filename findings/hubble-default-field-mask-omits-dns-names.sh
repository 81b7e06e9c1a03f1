#!/usr/bin/env bash
# The default field mask of the Hubble CLI omits the DNS names that its own compact output prints.
#
# Seen with Cilium 1.20.5:
#
#   complete flow: api.example.com
#   masked flow: 198.51.100.7
#
# `hubble observe` sends this mask unless `--use-default-field-masks=false` is set, and the flag's help says that the mask holds
# the visible fields. A server that applies the mask exactly therefore makes the CLI show addresses instead of names, even for
# flows that `--to-fqdn` has selected.
#
# This script needs go. The first build takes some minutes. It fails if the behaviour changes.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"

printf 'module finding\n\ngo 1.26.6\n\nrequire github.com/cilium/cilium v1.20.5\n' > go.mod
cat > main.go << 'END'
package main

import (
	"fmt"

	flowpb "github.com/cilium/cilium/api/v1/flow"
	"github.com/cilium/cilium/hubble/pkg/defaults"
	"github.com/cilium/cilium/hubble/pkg/printer"
	"github.com/cilium/cilium/pkg/hubble/parser/fieldmask"
	"google.golang.org/protobuf/types/known/fieldmaskpb"
)

func show(label string, flow *flowpb.Flow) {
	_, destination := printer.New(printer.WithIPTranslation(), printer.WithColor("never")).GetHostNames(flow)
	fmt.Printf("%s: %s\n", label, destination)
}

func main() {
	complete := &flowpb.Flow{
		IP:               &flowpb.IP{Source: "10.0.0.1", Destination: "198.51.100.7"},
		DestinationNames: []string{"api.example.com"},
	}
	show("complete flow", complete)

	mask, err := fieldmask.New(&fieldmaskpb.FieldMask{Paths: defaults.FieldMask})
	if err != nil {
		panic(err)
	}
	masked := &flowpb.Flow{}
	mask.Alloc(masked.ProtoReflect())
	mask.Copy(masked.ProtoReflect(), complete.ProtoReflect())
	show("masked flow", masked)
}
END

GOTOOLCHAIN=go1.26.6+auto go build -mod=mod -ldflags '-s -w' -o finding . 2> build.log || { cat build.log >&2; exit 1; }
output=$(./finding)
echo "$output"
[ "$output" = $'complete flow: api.example.com\nmasked flow: 198.51.100.7' ]
