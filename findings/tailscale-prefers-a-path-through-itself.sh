#!/usr/bin/env bash
# Tailscale 1.102.5: a node offers the addresses of all its interfaces as WireGuard endpoints, and its peers prefer a private
# address to a public one. If the private address is on a tunnel that itself runs over Tailscale, as in an overlay network, the
# probe succeeds and the peer switches to a path that depends on itself. Tailscale marks its packets to prevent such loops, but
# a tunnel in user space does not pass the mark on.
#
# Output seen, for two nodes with public addresses and a delay of 20 ms between them:
#   first path: 198.51.100.2:41641
#   later path: 10.0.0.2:41641
#
# Needs root, Go 1.26, iproute2, python3 and socat.
set -euo pipefail

work=$(mktemp -d)
one=tailnet-$$-1
two=tailnet-$$-2
pids=()
finish() {
    kill "${pids[@]}" 2>/dev/null || true
    wait
    ip netns delete "$one" || true
    ip netns delete "$two" || true
    rm -rf "$work"
}
trap finish EXIT
cd "$work"

go mod init finding 2>/dev/null
go get tailscale.com@v1.102.5 2>/dev/null
go build -mod=mod -o . tailscale.com/cmd/{tailscale,tailscaled,testcontrol} 2>/dev/null

start() {
    local namespace=$1
    shift
    ip netns exec "$namespace" "$@" >>"$namespace.log" 2>&1 &
    pids+=($!)
}
retry() {
    for _ in $(seq 60); do
        "$@" >/dev/null 2>&1 && return
        sleep 0.5
    done
    echo "failed: $*" >&2
    return 1
}
tailscale() { ./tailscale --socket "$work/$1.sock" "${@:2}"; }

# Connects the TUN devices of two namespaces, and delays each packet. Without a delay, the tunnel's own latency would decide.
cat >link.py <<'END'
import asyncio, ctypes, fcntl, os, struct, sys

def tun(namespace):
    ctypes.CDLL(None).setns(os.open(f"/run/netns/{namespace}", os.O_RDONLY), 0)
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, 0x400454CA, struct.pack("16sH", b"wan", 0x1001))
    return device

loop = asyncio.new_event_loop()
ends = [tun(namespace) for namespace in sys.argv[1:]]
for source, target in (ends, ends[::-1]):
    forward = lambda source, target: loop.call_later(0.02, os.write, target, os.read(source, 2000))
    loop.add_reader(source, forward, source, target)
loop.run_forever()
END
for namespace in "$one" "$two"; do
    ip netns add "$namespace"
    ip -n "$namespace" link set lo up
done
start "$one" python3 link.py "$one" "$two"
for number in 1 2; do
    retry ip -n "tailnet-$$-$number" address add "198.51.100.$number/24" dev wan
    ip -n "tailnet-$$-$number" link set wan up
    ip -n "tailnet-$$-$number" route add default dev wan
done

# The test server listens only on loopback, so the second node reaches it through a socket file.
start "$one" ./testcontrol
start "$one" socat UNIX-LISTEN:control.sock,fork TCP:127.0.0.1:9911
start "$two" socat TCP-LISTEN:9911,bind=127.0.0.1,fork UNIX-CONNECT:control.sock

for number in 1 2; do
    node=tailnet-$$-$number
    start "$node" ./tailscaled --no-logs-no-support --port 41641 --statedir "$node" --socket "$work/$node.sock"
    retry tailscale "$node" up --login-server http://127.0.0.1:9911 --accept-dns=false --netfilter-mode off
done

start "$one" socat TUN:10.0.0.1/24,iff-up,iff-no-pi UDP-DATAGRAM:100.64.0.2:4789,bind=:4789
start "$two" socat TUN:10.0.0.2/24,iff-up,iff-no-pi UDP-DATAGRAM:100.64.0.1:4789,bind=:4789
start "$one" ping -i 0.2 -w 200 10.0.0.2

paths() { grep -ho 'now using [0-9.:]*' "$one.log" | cut -d ' ' -f 3; }
for _ in $(seq 18); do
    sleep 10
    paths | grep '^10\.' >/dev/null && break
done

first=$(paths | sed -n 1p)
later=$(paths | grep -m 1 '^10\.' || true)
echo "first path: $first"
echo "later path: $later"
[ "$first" = 198.51.100.2:41641 ] && [ "$later" = 10.0.0.2:41641 ]
