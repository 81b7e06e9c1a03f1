#!/usr/bin/env bash
# FRR 8.4.4 (Debian 12): while bgpd waits for a neighbour's graceful restart, a failure of that neighbour's BFD session
# does not remove its routes. They stay in the kernel until the restart time ends. A machine that reboots first closes its
# BGP connection and only then stops answering BFD, so FRR keeps sending traffic to it.
#
# The neighbour is BIRD 2.0.12 for BGP, and a second BIRD for BFD, so that each can be killed alone.
#
# Output seen, as the number of routes 6 s after BFD has stopped:
#   BFD alone: 0, BGP and then BFD: 1
#
# Needs Debian 12, root, iproute2, and the libraries libc-ares2, libjson-c5, libyang2 and libssh-gcrypt-4.
set -euo pipefail

if [ "${1:-}" != trial ]; then
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    script=$(realpath "$0")
    cd "$work"

    apt-get download -qq 'frr=8.4.4-*' 'bird2=2.0.12-*' 2>/dev/null
    for package in *.deb; do dpkg-deb -x "$package" root; done

    # The namespaces end all processes, links and mounts of a trial.
    trial() { timeout 90 unshare --net --mount --pid --fork --kill-child --mount-proc bash "$script" trial "$1"; }
    seen="BFD alone: $(trial no), BGP and then BFD: $(trial yes)"
    echo "FRR 8.4.4: $seen"
    [ "$seen" = "BFD alone: 0, BGP and then BFD: 1" ]
    exit
fi

usr=$PWD/root/usr
export LD_LIBRARY_PATH=$(echo "$usr"/lib/*/frr)
{ grep -v '^frrvty:' /etc/group; echo frrvty:x:64999:root; } >group
mount --bind group /etc/group
mount -t tmpfs tmpfs /run
mount -t tmpfs tmpfs /var/tmp
mkdir /run/frr

ip netns add node
ip link add router type veth peer name node netns node
ip address add 192.0.2.1/24 dev router
ip -n node address add 192.0.2.2/24 dev node
ip link set lo up
ip link set router up
ip -n node link set node up

cat >/run/frr/bgpd.conf <<'END'
router bgp 65000
 bgp router-id 192.0.2.1
 no bgp ebgp-requires-policy
 neighbor 192.0.2.2 remote-as 64512
 neighbor 192.0.2.2 bfd
END
cat >/run/bgp.conf <<'END'
router id 192.0.2.2;
protocol device {}
protocol static { ipv4; route 198.51.100.1/32 blackhole; }
protocol bgp {
  local as 64512;
  neighbor 192.0.2.1 as 65000;
  connect delay time 1;
  graceful restart on;
  ipv4 { import none; export all; };
}
END
cat >/run/bfd.conf <<'END'
router id 192.0.2.2;
protocol device {}
protocol bfd { neighbor 192.0.2.1; }
END

frr() { "$usr/lib/frr/$1" -u root -g root -P 0 -f "$2" >/dev/null 2>&1; }
await() { until "$@" >/dev/null 2>&1; do sleep 0.1; done; }
routes() { ip route show 198.51.100.1 | grep -c 198.51.100.1; }
is_bfd_up() { "$usr/sbin/birdc" -s /run/bfd.ctl show bfd sessions | grep ' Up '; }

frr zebra /dev/null &
await test -S /run/frr/zserv.api
frr bfdd /dev/null &
await test -S /run/frr/bfdd.vty
frr bgpd /run/frr/bgpd.conf &
for part in bgp bfd; do
    ip netns exec node "$usr/sbin/bird" -c /run/$part.conf -s /run/$part.ctl -P /run/$part.pid
done
await routes
await is_bfd_up
# Both sides change to their short BFD intervals.
sleep 3

if [ "$2" = yes ]; then
    kill -KILL "$(cat /run/bgp.pid)"
    sleep 1
fi
kill -KILL "$(cat /run/bfd.pid)"
# Otherwise the BGP session would start again.
ip -n node address flush dev node
sleep 6
routes || true
