#!/usr/bin/env bash
# Cilium's kvstoremesh ignores the file of a peer if it is JSON, and does not take back a peer that was just removed.
#
# Seen with Cilium 1.20.5 and etcd 3.5.16:
#
#   after 10 s with a JSON file: []
#   with a YAML file: ["far"]
#   30 s after the file has returned: []
#
# The file is a client configuration of etcd, which etcd's own parser also takes as JSON. Cilium looks for the text `endpoints:`
# to tell it from the certificates in the same folder, and logs nothing about a file without it.
# When a file is removed, kvstoremesh waits three minutes before it deletes its copies. It does not connect to a peer of that name
# meanwhile, although the file is back.
#
# This script needs go, curl and jq, and etcd in PATH or ETCD. The first build takes some minutes. It fails if the behaviour changes.
set -euo pipefail
folder=$(mktemp -d) pids=()
trap 'kill "${pids[@]}" 2> /dev/null; wait; rm -rf "$folder"' EXIT
cd "$folder"

printf 'module finding\n\ngo 1.26.6\n\nrequire github.com/cilium/cilium v1.20.5\n' > go.mod
GOTOOLCHAIN=go1.26.6+auto go build -mod=mod -ldflags '-s -w' -o . github.com/cilium/cilium/clustermesh-apiserver 2> build.log

store() { # NAME PORT
  "${ETCD:-etcd}" --data-dir "$1" --{listen,advertise}-client-urls="http://127.0.0.1:$2" --listen-peer-urls "http://127.0.0.1:$(($2 + 1))" &> "$1.log" &
  pids+=($!)
  until curl -sf "http://127.0.0.1:$2/health" > /dev/null; do sleep 0.2; done
}
store near 23790
store far 23792
jq -n '{key: "cilium/cluster-config/far" | @base64, value: "{\"id\": 2}" | @base64}' | curl -sf -d @- http://127.0.0.1:23792/v3/kv/put > /dev/null

mkdir peers
echo 'endpoints: [http://127.0.0.1:23790]' > near.yaml
./clustermesh-apiserver kvstoremesh --cluster-name near --cluster-id 1 --kvstore-opt etcd.config=near.yaml --clustermesh-config peers \
  --enable-gops=false --health-port 23794 --api-serve-addr 127.0.0.1:23795 --shell-sock-path "$folder/shell.sock" &> mesh.log &
pids+=($!)

connected() { curl -sf http://127.0.0.1:23795/v1/cluster | jq -c '[.[]? | select(.connected).name]'; }
await() { for _ in $(seq 100); do [ "$(connected)" = "$1" ] && return; sleep 0.3; done; echo "not $1" >&2; return 1; }
install() { echo "$1" > new && mv new peers/far; }

await '[]'
install '{"endpoints": ["http://127.0.0.1:23792"]}'
sleep 10
with_json=$(connected)
echo "after 10 s with a JSON file: $with_json"

install 'endpoints: [http://127.0.0.1:23792]'
await '["far"]'
echo "with a YAML file: $(connected)"

rm peers/far
await '[]'
install 'endpoints: [http://127.0.0.1:23792]'
sleep 30
returned=$(connected)
echo "30 s after the file has returned: $returned"
[ "$with_json" = '[]' ] && [ "$returned" = '[]' ] && grep -q 'still being removed' mesh.log
